"""Carries over the cooldowns that older versions stored under another name. No I/O.

Older versions named a user's limit after the token too, and took requests with a key in an unknown header for requests
without a key. The name that they give to a request's limit is its *former* name (``scopes.FORMER_RULE``).
Budgets are carried over by ``engine/limits/saved_limits.py`` for SQLite, and by ``pacer/lua/former_budgets.lua`` for
Redis.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import inf
from typing import Final

from .cooldowns import WHOLE_KEY, Cooldowns, Scopes

# Requests without a key still use the former name of other limits. This deadline, which makes no request wait, says
# until when their cooldowns come from this version, and so concern no other limit.
OWN_UNTIL: Final = "#"
# Two readings of one deadline in Redis differ by the time that the replies took.
_SAME_DEADLINE_S: Final = 0.25


def whole_key_until(deadlines: Mapping[str, float]) -> float:
    """Return until when all requests must wait. That includes an unscoped cooldown which no probe has narrowed."""
    until = deadlines.get(WHOLE_KEY, -inf)
    for name, at in deadlines.items():
        if Cooldowns.is_unscoped(name) and deadlines.keys().isdisjoint(name[1:].split()):
            until = max(until, at)
    return until


def carry_cooldowns(
    cooldowns: Cooldowns, now: float, former: Mapping[str, float], former_scopes: Scopes, scopes: Scopes
) -> None:
    """Start those of the ``former`` cooldowns that concern a request, given its scopes by both rules."""
    by_type = {name[0]: former.get(name, -inf) for name in former_scopes}
    deadlines = {name: by_type.get(name[0], -inf) for name in scopes}
    deadlines[WHOLE_KEY] = whole_key_until(former)

    for name, until in deadlines.items():
        known_until = max(cooldowns.deadlines.get(name, -inf), former.get(OWN_UNTIL, -inf))
        if until > max(now, known_until + _SAME_DEADLINE_S):
            cooldowns.cool_down_key(now, until - now, name)
