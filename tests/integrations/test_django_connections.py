"""The middleware knows whether a request would keep a database connection while it waits."""

from contextvars import Context

import testsupport.frameworks.django_project  # noqa: F401  # first: it configures Django

# isort: split
import pytest
from django.db.utils import ConnectionHandler

from django_ezthrottle.connections import holds_connection, watch_connections


@pytest.fixture
def holds_after(tmp_path):
    """A function that opens some databases in a new request, closes some, and asks whether it holds a connection."""
    file = {"ENGINE": "django.db.backends.sqlite3", "NAME": tmp_path / "app.db"}
    settings = {"default": {}, "tenants": {}, "persistent": {"CONN_MAX_AGE": 60}, "memory": {"NAME": ":memory:"}}
    databases = ConnectionHandler({alias: file | own for alias, own in settings.items()})
    watch_connections()

    def request(opened, closed, is_asgi):
        for alias in opened:
            databases[alias].connect()
        for alias in closed:
            databases[alias].close()
        holds = holds_connection(is_asgi=is_asgi)

        for alias in set(opened) - set(closed):
            databases[alias].connection.close()
        return holds

    return lambda opened, closed=(), *, is_asgi=False: Context().run(request, opened, closed, is_asgi)


@pytest.mark.parametrize(
    ("opened", "closed", "expected"),
    [
        ([], [], False),
        (["default"], [], True),
        (["default"], ["default"], False),
        (["default", "tenants"], ["tenants"], True),
        (["tenants", "persistent"], [], True),
        (["memory"], [], False),
    ],
)
def test_a_connection_to_any_database_counts_while_it_is_open(holds_after, opened, closed, expected):
    assert expected == holds_after(opened, closed)


@pytest.mark.parametrize("is_asgi", [False, True])
def test_a_persistent_connection_counts_unless_a_thread_would_keep_it_anyway(holds_after, is_asgi):
    assert is_asgi == holds_after(["persistent"], is_asgi=is_asgi)
