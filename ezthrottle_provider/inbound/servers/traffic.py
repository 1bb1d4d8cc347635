"""Tells real traffic from that of tests, which leave out parts of an app on purpose and must cause no warning."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from typing import Any, Final

_SERVER_KEYS: Final = ("SERVER_SOFTWARE", "uwsgi.version")


def is_test_run() -> bool:
    """Return whether pytest or a runner of unittest, such as Django's, is running tests in this process."""
    # A server that a test has started inherits the variable, but does not load pytest.
    if "PYTEST_CURRENT_TEST" in os.environ and "pytest" in sys.modules:
        return True
    # Runners register their results in this private table. Without it, their tests count as scripts.
    return bool(getattr(sys.modules.get("unittest.signals"), "_results", None))


def is_test_process() -> bool:
    """Return whether ``is_test_run``, or pytest is collecting tests or is between two."""
    return is_test_run() or ("PYTEST_VERSION" in os.environ and "pytest" in sys.modules)


def is_from_server(request: Mapping[str, Any]) -> bool:
    """Return whether an ASGI scope or a WSGI environ has keys that servers set, and test clients do not."""
    if "wsgi.input" in request:
        return any(key in request for key in _SERVER_KEYS)
    return "spec_version" in request.get("asgi", ())
