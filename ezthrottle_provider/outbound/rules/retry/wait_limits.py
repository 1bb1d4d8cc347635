"""How long a request that the application sends itself may wait. Times are seconds on a monotonic clock.

1. ``max_wait`` is the whole time that it may spend waiting, over all attempts: for its turns, in the *pauses* that the
   API asks for, and in the *backoffs* after errors. Without ``max_wait``, the client's timeout takes its place.
2. Pauses of exactly ``max_wait`` still fit. So a paused request has some *slack* for its turns before and after them.
3. A backoff must also fit into the client's timeout, which no other wait uses up. So a long ``max_wait`` does not make
   a request retry for longer at a server that is down.
4. No wait outlasts the request's signature.
"""

from __future__ import annotations

from math import inf
from typing import Final

# The slack is this part of ``max_wait``, within the two bounds.
_SLACK_PART: Final = 0.25
_MIN_SLACK_S: Final = 0.3
_MAX_SLACK_S: Final = 1.0
# Differences of times are inexact.
_EPSILON_S: Final = 1e-6


class WaitLimits:
    """The time that one request has left. None is no limit. Each turn may take ``min_turn_s``, to hear from Redis."""

    def __init__(
        self,
        now: float,
        *,
        timeout_s: float | None,
        max_wait_s: float | None,
        signature_s: float = inf,
        min_turn_s: float = 0.0,
    ) -> None:
        self.expires_at = now + signature_s
        self._timeout_at = inf if timeout_s is None else now + timeout_s
        self._max_wait_s = max_wait_s
        self._min_turn_s = min_turn_s
        self._waited_s = 0.0
        self._paused_s = 0.0  # of the pauses that fit, whether they are over or not
        self._paused_until = -inf
        self._has_refused_pause = False

    def left_for_turn_s(self, now: float) -> float | None:
        """Return how long the request may still wait for its next turn."""
        if self._max_wait_s is None:
            left_s = self._timeout_at - now
        else:
            after_pause_s = self._paused_until + _slack_s(self._max_wait_s) - now
            left_s = max(self._max_wait_s - self._waited_s, after_pause_s, self._min_turn_s)
        left_s = min(left_s, self.expires_at - now)
        return None if left_s == inf else max(0.0, left_s)

    def count_wait(self, seconds: float) -> None:
        """Record a wait that is over, of any kind."""
        if self._max_wait_s is not None:
            self._waited_s += seconds

    def try_pause(self, now: float, pause_s: float) -> bool:
        """Return whether a pause from now on fits, and if so, allow the time for it. Overlapping pauses count once."""
        until = now + pause_s
        if self._max_wait_s is None:
            return until < min(self._timeout_at, self.expires_at)

        paused_s = self._paused_s + max(0.0, until - max(now, self._paused_until))
        has_time = self._waited_s + pause_s < self._max_wait_s + _slack_s(self._max_wait_s)
        if not has_time or paused_s > self._max_wait_s + _EPSILON_S or until >= self.expires_at:
            self._has_refused_pause = True
            return False
        self._paused_s = paused_s
        self._paused_until = max(self._paused_until, until)
        return True

    def try_pause_of_key(self, now: float, until: float) -> bool:
        """Like ``try_pause``, for a pause that another request was told to make. False if it adds no time."""
        is_new = until > max(now, self._paused_until)
        if self._max_wait_s is None or self._has_refused_pause or not is_new:
            return False
        return self.try_pause(now, until - now)

    def try_backoff(self, now: float, backoff_s: float) -> bool:
        """Return whether a backoff from now on fits, and if so, take it from the timeout."""
        if now + backoff_s >= min(self._timeout_at + self._waited_s, self.expires_at):
            return False
        if self._max_wait_s is None:
            return True
        if self._waited_s + backoff_s >= self._max_wait_s:
            return False
        self._timeout_at -= backoff_s
        return True


def _slack_s(max_wait_s: float) -> float:
    return min(max(_MIN_SLACK_S, _SLACK_PART * max_wait_s), _MAX_SLACK_S, max_wait_s)
