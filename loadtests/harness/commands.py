"""Starts a server by its own command line, as a user of this environment would."""

import os
import subprocess
import sys
from pathlib import Path
from typing import Final

from testsupport.helpers import ROOT
from testsupport.launcher import Launched

SEARCH_PATH: Final = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])


def running(command: list[str], folder: str, **variables: str) -> Launched:
    """Start a command that keeps all its files in ``folder``. Use the result in a ``with`` block."""
    environment = {**os.environ, "PATH": SEARCH_PATH, "PYTHONPATH": str(ROOT), "TMPDIR": folder}
    environment |= {"XDG_STATE_HOME": folder, **variables}
    return Launched(command, cwd=folder, env=environment, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
