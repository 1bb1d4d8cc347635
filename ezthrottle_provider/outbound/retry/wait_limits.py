"""How long a request that the application sends itself may wait. Times are seconds on a monotonic clock.

Without ``max_wait``, the request's timeout limits all of its waiting. With it there are two allowances: waiting for the
rate limit uses up only ``max_wait``, and everything else only the timeout. So a long ``max_wait`` does not make a
request retry for longer at a server that is down. No allowance outlasts the request's signature.
"""

from __future__ import annotations

from math import inf


class WaitLimits:
    """The time that one request has left, over all its attempts. None is no limit."""

    def __init__(
        self, now: float, *, timeout_s: float | None, max_wait_s: float | None, signature_s: float = inf
    ) -> None:
        self.expires_at = now + signature_s
        self._deadline = inf if timeout_s is None else now + timeout_s
        self._max_wait_s = max_wait_s
        self._waited_s = 0.0

    def left_for_turn_s(self, now: float) -> float | None:
        """Return how long the request may still wait for the rate limit, before its first attempt or after a 429."""
        if self._max_wait_s is None:
            return self.left_for_errors_s(now)
        return _as_timeout(min(self._max_wait_s - self._waited_s, self.expires_at - now))

    def left_for_errors_s(self, now: float) -> float | None:
        """Return for how long the request may still be retried after an error of the network or the server."""
        return _as_timeout(min(self._deadline + self._waited_s, self.expires_at) - now)

    def count_wait(self, seconds: float) -> None:
        """Record time that the rate limit has cost."""
        if self._max_wait_s is not None:
            self._waited_s += seconds


def _as_timeout(left_s: float) -> float | None:
    return None if left_s == inf else max(0.0, left_s)
