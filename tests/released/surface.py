"""The public surface of the packages: every documented name, command, config key, route, header and metric, as JSON.

``python -m tests.released.surface COMMIT`` records a release in ``tests/released/surface.json``, in place of the one
before, and ``test_surface`` then compares later code with it. Without COMMIT the surface of the checkout is printed.

Before a release is recorded, add to these tables what it documents for the first time: modules in ``names.py``, job
fields and headers in ``engine.py``, client routes in ``server.py``. The rest is found by itself.
"""

import json
import os
import subprocess
import sys
import traceback
from collections.abc import Iterable
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

__all__ = ["FAILED", "Surface", "load_surface", "surface_of"]

type Surface = dict[str, dict[str, dict[str, Any]]]
"""Kind (``names``, ``commands``, ``routes``, ...) -> name -> description."""

FAILED: Final = "failed"
"""The kind of a traceback: what runs could not be described, and the surface has only what can be looked up."""

HERE: Final = Path(__file__).parent
ROOT: Final = HERE.parents[1]
RECORDED: Final = HERE / "surface.json"
WIDTH: Final = 120


def load_surface() -> Surface:
    """Return the recorded surface of the latest release."""
    surface: Surface = json.loads(RECORDED.read_text(encoding="utf-8"))
    return surface


def surface_of(environment: dict[str, str], *, names: Iterable[str] = ()) -> Surface:
    """Describe the packages that Python imports with these environment variables.

    ``names`` are looked up instead of the documented ones. It runs in a process of its own, since one process can
    import only one version of a package.
    """
    path = os.pathsep.join(filter(None, [environment.get("PYTHONPATH"), str(ROOT)]))
    done = subprocess.run(
        [sys.executable, "-m", "tests.released.surface", "-"],
        input=json.dumps(list(names)),
        env={**environment, "PYTHONPATH": path, "PYTHONSAFEPATH": "1"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert 0 == done.returncode, done.stderr
    surface: Surface = json.loads(done.stdout)
    return surface


def _describe(names: list[str]) -> Surface:
    from django.conf import settings

    from tests.released.commands import describe_commands
    from tests.released.config import describe_config, describe_problems
    from tests.released.engine import describe_engine
    from tests.released.names import describe_names, documented_names
    from tests.released.responses import describe_responses
    from tests.released.server import describe_server, serving

    settings.configure(INSTALLED_APPS=["django_ezthrottle"], SECRET_KEY="surface")
    with TemporaryDirectory() as folder, serving(Path(folder)) as server:  # it starts while the rest is described
        surface: Surface = {
            "names": describe_names(names or documented_names()),
            "commands": describe_commands(),
            "config": describe_config(),
            "problems": describe_problems(),
        }
        try:
            parts = (describe_responses(), describe_engine(Path(folder)), describe_server(server))
        except Exception:  # these are programs themselves, and may need a name that is gone
            return {**surface, FAILED: {traceback.format_exc(): {}}}
        for part in parts:
            for kind, things in part.items():
                surface.setdefault(kind, {}).update(things)
    return {kind: {name: _without_empty(thing) for name, thing in things.items()} for kind, things in surface.items()}


def _without_empty(thing: dict[str, Any]) -> dict[str, Any]:
    return {aspect: value for aspect, value in thing.items() if value not in ([], {}) or aspect == "default"}


def _to_json(value: Any, start: str = "") -> str:
    """Return JSON in which a value that fits into one line has one, so that a diff is short."""
    line = start + json.dumps(value, ensure_ascii=False)
    indent = " " * (len(start) - len(start.lstrip()) + 2)
    if not isinstance(value, dict | list) or not value or (len(indent) > 4 and len(line) < WIDTH):
        return line
    if isinstance(value, dict):
        items = [_to_json(item, f"{indent}{json.dumps(name)}: ") for name, item in value.items()]
    else:
        items = [_to_json(item, indent) for item in value]
    opening, closing = "{}" if isinstance(value, dict) else "[]"
    return f"{start}{opening}\n" + ",\n".join(items) + f"\n{indent[2:]}{closing}"


def _main(arguments: list[str]) -> None:
    if arguments == ["-"]:
        json.dump(_describe(json.load(sys.stdin)), sys.stdout)
    elif arguments:
        from testsupport.releases import environment_of, source_of

        (commit,) = arguments
        surface = surface_of(environment_of(source_of(commit)))
        assert FAILED not in surface, "".join(surface[FAILED])
        RECORDED.write_text(_to_json(surface) + "\n", encoding="utf-8")
    else:
        print(_to_json(surface_of(dict(os.environ))))


if __name__ == "__main__":
    _main(sys.argv[1:])
