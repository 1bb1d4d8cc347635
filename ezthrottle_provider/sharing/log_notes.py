"""What a process would have logged, as it sends it to the speaker (``fleet_log.py``).

Other library releases read the structs, so never rename their fields.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from ezthrottle_provider.instrumentation import CapacityFound, Hinted, LimitEnded
from ezthrottle_provider.monitor.samples import Count


class Rejected(msgspec.Struct, frozen=True):
    """Rejections that are alike. The fields are those of ``Refused`` and of ``logs.cause_of``."""

    account: str
    key: str  # the hash of the key, if the account is an address
    enforced: bool
    cause: tuple[str, str, str]
    count: Count = 0
    name: str = ""  # the ``Customer.name``


class Notes(msgspec.Struct, frozen=True):
    process: str
    has_incident: bool = False  # the process's status says which
    warnings: list[Hinted] = []
    limits_found: list[CapacityFound] = []
    limits_ended: list[LimitEnded] = []
    rejections: list[Rejected] = []


def parse_notes(texts: Iterable[bytes]) -> list[Notes]:
    """Return the valid notes."""
    found = []
    for text in texts:
        try:
            found.append(msgspec.json.decode(text, type=Notes))
        except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
            continue
    return found
