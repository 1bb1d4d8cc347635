"""The virtual environment of the peers: made once, below ``build/``, and used again."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Final

__all__ = ["PEERS", "peers_python"]

PEERS: Final = ("saq", "arq", "taskiq", "huey")

_ROOT: Final = Path(__file__).resolve().parents[3]
_PACKAGES: Final = (
    "huey",
    "saq",
    "arq",
    "taskiq<0.12",
    "taskiq-redis",
    "aiohttp",
    "urllib3",
    "hiredis",
    "uvloop; platform_python_implementation == 'CPython' and sys_platform != 'win32'",
)


def peers_python() -> Path:
    """Return the interpreter that has the peers, after installing them if need be (about a minute, once)."""
    folder = _ROOT / "build" / "peers"
    python = folder / "bin" / "python"
    stamp = folder / "installed.json"
    wanted = json.dumps([sys.version, *_PACKAGES])
    if not stamp.exists() or stamp.read_text(encoding="utf-8") != wanted:
        print("installing the peers", flush=True)
        subprocess.run([sys.executable, "-m", "venv", "--clear", folder], check=True)
        pip = [python, "-m", "pip", "install", "-qq", "--disable-pip-version-check", *_PACKAGES]
        subprocess.run(pip, check=True)
        stamp.write_text(wanted, encoding="utf-8")  # last, so that what was broken off is made anew
    return python
