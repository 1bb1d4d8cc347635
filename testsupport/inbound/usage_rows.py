"""The usage that a process has counted, read from its memory: the product reads only the file or Redis."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import astuple

from ezthrottle_provider.config import InboundConfig
from ezthrottle_provider.inbound.quotas.billing import Billing
from ezthrottle_provider.inbound.quotas.enforcement import Quotas
from ezthrottle_provider.inbound.quotas.usage_db import UsageRow, UsageWriter, priced_row, read_usage
from ezthrottle_provider.scheduling import Caller


def unwritten_rows(writer: UsageWriter, prices: Mapping[str, float] | None = None) -> list[UsageRow]:
    """Return the usage that has not been written to the file."""
    with writer._lock:
        usage = sorted((*key, *astuple(counts)) for key, counts in writer._usage.items() if counts.requests)
    return [priced_row(prices or {}, *row) for row in usage]


def usage_of(quotas: Quotas) -> list[UsageRow]:
    """Return all rows of ``usage_db``."""
    store = quotas.store
    prices = {name: tier.overage_price for name, tier in quotas.configured._tiers.items()}
    store.writer.flush()
    return read_usage(store.usage_db, prices=prices)


def credit(quotas: Quotas, caller: Caller, costs: dict[str, int]) -> None:
    """Refund as a worker does that has served the caller."""
    Billing(quotas, InboundConfig(), None).credit(caller.account, costs, is_serving=True)
