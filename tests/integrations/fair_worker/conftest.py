"""Servers that end with their test."""

import pytest

from tests.integrations.fair_worker.servers import Gunicorn


@pytest.fixture
def gunicorn(tmp_path):
    """Return a function that starts a ``Gunicorn``. The dispatcher of none may have logged an error."""
    servers = []

    def start(*arguments, **options):
        servers.append(Gunicorn(tmp_path / str(len(servers)), *arguments, **options))
        return servers[-1]

    yield start
    for server in servers:
        server.stop()
    for server in servers:
        assert "gunicorn_ezthrottle/dispatcher" not in server.log and "please report it" not in server.log, server.log
