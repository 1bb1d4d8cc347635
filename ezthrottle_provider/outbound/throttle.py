"""``Throttle``: rate limits for calls that no transport of ours can see, such as those of an SDK."""

from __future__ import annotations

from collections.abc import Mapping
from math import isfinite
from typing import Any

from .adapters import DEFAULT_MAX_WAIT_S, AdapterCore
from .http.urls import check_url
from .jobs.job import Job
from .turn import Headers, Turn, UserId, header_pairs, user_id_of

__all__ = ["Throttle"]


class Throttle:
    """Gives any call its turn under the rate limit of an API. Thread-safe, and usable on asyncio and Trio.

    ::

        throttle = Throttle(rps=10, redis_url="redis://localhost:6379/0")
        with throttle.turn("api.example.com", key=api_key) as turn:
            response = call_the_api()
            turn.report(response.status, response.headers)

    ``redis_url`` shares the limits between processes. ``max_wait`` is how many seconds a call may wait for its turn.
    Other options are the keys of the config's ``[outbound]`` table. Raises ``ConfigError``.
    """

    def __init__(
        self, *, redis_url: str | None = None, config: Any = None, max_wait: float = DEFAULT_MAX_WAIT_S, **options: Any
    ) -> None:
        self._core = AdapterCore(redis_url=redis_url, config=config, max_wait=max_wait, **options)
        self._core.guard.require_names_only("a Throttle")

    def turn(
        self,
        url: str,
        *,
        key: str | None = None,
        user: UserId = None,
        cost: Mapping[str, float] | None = None,
        method: str = "POST",
        headers: Headers = (),
        body: bytes = b"",
    ) -> Turn:
        """Return the block for one call to a URL or an HTTPS host. Raises ``ValueError`` and ``HostRefusedError``.

        ``key`` is the API key whose limit applies. It counts like a bearer token, or like the destination's
        ``key_header``. The users of one key take turns. ``cost`` is what the call takes from the budgets, by unit.
        ``method``, ``headers`` and ``body`` describe the request, for limits that depend on them.
        """
        if "://" not in url:
            url = f"https://{url}"
        origin = check_url("url", url)
        self._core.guard.check_name(url)
        if cost is not None and not all(map(_is_amount, cost.values())):
            raise ValueError('cost must map each unit to a number that is 0 or more, as in {"tokens": 1200}')

        pairs = header_pairs(headers)
        if key:
            key_header = self._core.settings.for_origin(origin).key_rule.header
            pairs.insert(0, (key_header, key) if key_header else ("Authorization", f"Bearer {key}"))
        job = Job(url=url, method=method.upper(), headers=tuple(pairs), body=body, user_id=user_id_of(user))
        return Turn(self._core, job, cost=cost)


def _is_amount(value: object) -> bool:
    return isinstance(value, int | float) and isfinite(value) and value >= 0
