"""What the judges of the ledger share: their seeds and their fixtures.

With ``LEDGER_ANEW=1``, nothing is prepared, and each request decides anew.
"""

import os

import pytest

from ezthrottle_provider.inbound.quotas.preparation import Preparation

FIRST, LAST = map(int, os.environ.get("LEDGER_SEEDS", "0-12").split("-"))


@pytest.fixture(autouse=True)
def _one_calendar(monkeypatch):
    monkeypatch.setattr("ezthrottle_provider.inbound.accounting.calendar_clock", lambda clock: clock)


@pytest.fixture(params=["file", "Redis"])
def options(request, tmp_path, monkeypatch):
    if os.environ.get("LEDGER_ANEW"):
        monkeypatch.setattr(Preparation, "find", Preparation._prepare)
    options = {"usage_db": str(tmp_path / "usage.db"), "secret": "s" * 32}
    if request.param == "file":
        return options
    server = request.getfixturevalue("store_server")
    return options | {"redis_url": server.url, "namespace": server.fresh_namespace()}
