"""Python evaluates an annotation when somebody asks for it, as ``help`` and ``mock.create_autospec`` do."""

import inspect
import subprocess
import sys
from importlib import import_module

import pytest

from tests.package.sources import modules_of, name_of

pytestmark = pytest.mark.slow

PACKAGE = "ezthrottle_provider"


def test_the_signature_of_each_function_can_be_read():
    failed = []
    for name in (name_of(path, PACKAGE) for path in modules_of(PACKAGE) if path.stem != "__main__"):
        own = [
            thing for thing in vars(import_module(name)).values() if inspect.isclass(thing) or inspect.isfunction(thing)
        ]
        for thing in (one for one in own if one.__module__ == name):
            for function in filter(inspect.isfunction, [thing, *vars(thing).values()]):
                try:
                    inspect.signature(function)
                except AttributeError, NameError, TypeError:
                    failed.append(f"{name}.{function.__qualname__}")
    assert [] == [name for name in failed if not name.endswith(".__new__")]


def test_gunicorns_master_does_not_load_the_core_package():
    program = "import sys, gunicorn_ezthrottle.worker; sys.exit('ezthrottle_provider' in sys.modules)"
    assert 0 == subprocess.run([sys.executable, "-c", program]).returncode
