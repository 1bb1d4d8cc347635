"""Gives views of one name their own counts, such as two results of one class's ``as_view``.

The name is a part of the keys in the ledger. So it changes only if an earlier view has one of the same counters.
"""

from collections.abc import Collection, MutableMapping
from itertools import count

from ezthrottle_provider.inbound.routes import Override

type Owners = MutableMapping[object, Override]


def with_own_count(override: Override, owners: Owners, stacked_on: Collection[Override]) -> Override:
    """Return a view's settings, numbered if need be, and add their counters to ``owners``.

    ``stacked_on`` has the earlier settings of the same view, with which they may share a counter.
    """
    if override.quota is None:
        return override
    for number in count(1):
        named = override.renamed(f"#{number}" if number > 1 else "")
        assert named.quota is not None
        counters = named.quota.counters()
        if all(owners.get(counter) in (None, *stacked_on) for counter in counters):
            break
    owners.update(dict.fromkeys(counters, named))
    return named
