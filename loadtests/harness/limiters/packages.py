"""The packages that only the comparison needs: installed once into folders below ``build/``, for ``PYTHONPATH``."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

from testsupport.helpers import ROOT


def for_servers() -> Path:
    """Return the folder with what makes the peers' calls to Redis cheapest."""
    # Their dependencies would hide the versions of Django and redis-py that the project is tested with.
    return _install("limiter-packages", "--no-deps", "django-redis", "hiredis")


def for_clients() -> Path:
    """Return the folder with the peers of the transports and of the job client."""
    return _install("client-packages", "--no-deps", "huey", "pyrate-limiter")


def _install(name: str, *arguments: str) -> Path:
    folder = ROOT / "build" / name
    stamp = folder / "installed.json"
    wanted = json.dumps([sys.version, *arguments])
    if stamp.exists() and stamp.read_text(encoding="utf-8") == wanted:
        return folder

    print(f"installing build/{name}", flush=True)
    shutil.rmtree(folder, ignore_errors=True)
    pip = [sys.executable, "-m", "pip", "install", "-qq", "--disable-pip-version-check", "--no-warn-conflicts"]
    subprocess.run([*pip, "--target", folder, *arguments], check=True)

    # The stamp comes last, so that an interrupted installation is repeated.
    stamp.write_text(wanted, encoding="utf-8")
    return folder
