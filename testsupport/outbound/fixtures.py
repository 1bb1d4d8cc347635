"""What the tests of the outbound engine and of the job server share: running a test with each kind of store."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from ezthrottle_provider.outbound.client import EZThrottle
from testsupport.redis_servers import RedisServer

Clients = Callable[..., EZThrottle]
"""The type of the ``clients`` fixture."""

FAST_WEBHOOK_SCHEDULE = [tenths / 10 for tenths in range(1, 600)]

# The stores of ``make test``, and those that ``make test-extended`` adds. Other modules use only SQLite.
STORES_BY_MODULE = {
    "test_client": (("sqlite", "redis"), ("cluster",)),
    "test_forgetting": (("sqlite", "redis"), ("cluster",)),
    "test_idempotency": (("sqlite", "redis"), ("cluster",)),
    "test_lists": (("sqlite", "redis"), ("cluster",)),
    "test_missing_keys": (("sqlite", "redis"), ("cluster",)),
    "test_order_keys": (("sqlite", "redis"), ("cluster",)),
    "test_workflows": (("sqlite", "redis"), ("cluster",)),
    "test_budgets": (("sqlite",), ("redis", "cluster")),
    "test_closing": (("sqlite",), ("redis", "cluster")),
    "test_cooldowns": (("sqlite",), ("redis", "cluster")),
    "test_credentials": (("sqlite",), ("redis", "cluster")),
    "test_deadlines": (("sqlite",), ("redis", "cluster")),
    "test_own_events": (("sqlite",), ("redis", "cluster")),
    "test_same_key": (("sqlite",), ("redis", "cluster")),
    "test_exits": (("sqlite",), ("redis",)),
    "test_hosted": (("sqlite",), ("redis",)),
    "test_hostile_peers": (("sqlite",), ("redis",)),
    "test_limits_hold": (("sqlite",), ("redis",)),
    "test_schedule": (("sqlite",), ("redis",)),
    "test_self_hosted": (("sqlite",), ("redis",)),
    "test_webhooks": (("sqlite",), ("redis",)),
}


def stores(*always: str, extended: tuple[str, ...] = ()) -> pytest.MarkDecorator:
    """Run a test with these stores instead of its module's. The ``extended`` ones run in ``make test-extended``."""
    kinds = [*always, *(pytest.param(kind, marks=pytest.mark.extended) for kind in extended)]
    return pytest.mark.parametrize("store_config", kinds, indirect=True)


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Parametrize each test that uses a store by ``STORES_BY_MODULE``, unless it names its own ``stores``."""
    module = metafunc.module.__name__.rpartition(".")[2]
    has_own_stores = any(mark.args[0] == "store_config" for mark in metafunc.definition.iter_markers("parametrize"))
    if "store_config" in metafunc.fixturenames and not has_own_stores and module in STORES_BY_MODULE:
        always, extended = STORES_BY_MODULE[module]
        mark = stores(*always, extended=extended)
        metafunc.parametrize(*mark.args, **mark.kwargs)


@pytest.fixture
def short_backoff(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a first retry wait for a twentieth of its usual time."""
    monkeypatch.setattr("ezthrottle_provider.outbound.rules.retry.policy._BACKOFF_BASE_S", 0.05)


@pytest.fixture
def store_config(request: pytest.FixtureRequest, tmp_path: Path) -> dict[str, Any]:
    """The client options for a test's store: a SQLite file, or a fresh namespace in Redis or Redis Cluster."""
    kind = getattr(request, "param", "sqlite")
    if kind == "sqlite":
        return {"store": f"sqlite:///{tmp_path / 'jobs.db'}"}
    server: RedisServer = request.getfixturevalue("store_cluster" if kind == "cluster" else "store_server")
    return {"store": server.url, "namespace": server.fresh_namespace(), "plaintext": True}
