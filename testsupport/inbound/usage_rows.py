"""The usage report of a provider, read from its ledger."""

from __future__ import annotations

from ezthrottle_provider.inbound.quotas.enforcement import Quotas
from ezthrottle_provider.ledger.file_report import select_rows
from ezthrottle_provider.ledger.file_store import FileStore
from ezthrottle_provider.ledger.redis_report import read_rows
from ezthrottle_provider.ledger.steps import Row


def usage_of(quotas: Quotas) -> list[Row]:
    """Return all rows, whatever the store. This process sends its backlog first."""
    ledger = quotas.ledger
    ledger.flush()
    store = ledger.store
    if not isinstance(store, FileStore):
        return read_rows(store._client, store._names, None)
    with store._using(ledger.clock()) as db:
        return select_rows(db)
