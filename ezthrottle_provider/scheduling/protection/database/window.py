"""One customer's window: how many connections its requests may stand for, and how that number changes."""

from __future__ import annotations

from math import inf
from typing import Final

from msgspec import Struct

from .witnesses import Hearing, Strain

# Below one, the customer rests between its requests: one connection in each of many workers may be too much.
_MIN_SIZE: Final = 0.25
_MAX_REST_S: Final = 5.0

# Until it has done harm, a window doubles in half the time of one request, within these bounds.
_MIN_DOUBLING_S: Final = 0.3
_MAX_DOUBLING_S: Final = 0.65
# Afterwards time is counted in *rounds*: the time of one request, and at least this.
_MIN_ROUND_S: Final = 0.3
_MIN_RECOVERY_S: Final = 1.0  # to double after a cut
_TENSE_ROUNDS: Final = 16.0  # to double while the others are slower than usual
# Above this part of the size that has done harm, it doubles in so many rounds, and more slowly after each further cut.
_SAFE_PART: Final = 0.7
_MIN_PROBE_ROUNDS: Final = 8.0
_MAX_PROBE_ROUNDS: Final = 32.0
# A *step* is a growth by this factor. The next one waits at most so long for a witness of the new size.
_STEP: Final = 1.3
_WITNESS_WAIT_S: Final = 0.6

# The brake is released this long after the others were last seen to be slow.
_BRAKE_S: Final = 0.3
# A cut has helped if the slowdown, a logarithm, has fallen by this much, or by half.
_MIN_RELIEF: Final = 0.3
# That must be known to this standard error. Other workers cut at other moments, so the relief may take some time.
_JUDGED_ERROR: Final = 0.15
_TRIAL_S: Final = 3.0
# After a cut has been forgotten, the window doubles in so many rounds for this long.
_CAUTIOUS_ROUNDS: Final = 3.0
_CAUTIOUS_S: Final = 5.0


class _Cut(Struct, eq=False):
    """A cut whose effect is not known yet."""

    at: float
    slowdown_before: float  # the mean until a good part of the customer's requests has ended
    has_seen_end: bool  # of a request that began before the cut, or none was running
    is_drained: bool = False  # so many have ended that the rest fit into the window
    _ticks: int = 1

    def note_slowdown(self, slowdown: float) -> None:
        self._ticks += 1
        self.slowdown_before += (slowdown - self.slowdown_before) / self._ticks


class CustomerWindow:
    def __init__(self, size: float) -> None:
        self.size = size
        self.rests_until = -inf
        self.has_done_harm = False  # a cut has helped the others
        self.slow_at = -inf  # when they were last slow
        self.judged_from = -inf  # earlier witnesses have seen the customer before its last cut
        self._cut: _Cut | None = None
        self._size_before_cuts = 0.0
        self._ceiling = inf  # the use that was last cut
        self._probe_rounds = _MIN_PROBE_ROUNDS / 2
        self._cautious_until = -inf
        self._braked_at = self._braked_until = -inf
        self._braked_to = inf
        self._use_before_brake = 0.0
        self._stepped_at = -inf
        self._stepped_to = 0.0

    @property
    def is_cut(self) -> bool:
        return self._ceiling < inf

    @property
    def is_on_trial(self) -> bool:
        return self._cut is not None

    def is_distrusted(self, now: float) -> bool:
        """Return whether it is cut, or has just been."""
        return self.is_cut or now < self._cautious_until

    def admits(self, now: float, use: float, weight: float) -> bool:
        """Return whether a request of some weight may join those that make up ``use``."""
        size = min(self.size, self._braked_to) if now < self._braked_until else self.size
        return use + weight <= size or (not use and now >= self.rests_until)

    def note_end(self, now: float, began_at: float, weight: float, duration_s: float) -> None:
        if self._cut is not None and began_at <= self._cut.at:
            self._cut.has_seen_end = True
        if self.size < weight:
            # The end of a quick request must not cut short the rest after a long one.
            rest_s = min(duration_s * (weight / self.size - 1.0), _MAX_REST_S)
            self.rests_until = max(self.rests_until, now + rest_s)

    def widen(self, now: float, size: float) -> None:
        """Take a size that has been seen to be harmless."""
        if not self.is_distrusted(now):
            self.size = max(self.size, size)

    def grow(self, now: float, elapsed_s: float, hearing: Hearing, request_s: float) -> None:
        """Let time pass while the customer wants more. ``request_s`` is how long its requests take."""
        if hearing.strain is Strain.SLOW:
            return
        if hearing.strain is Strain.TENSE and self.has_done_harm:
            # The workers share one database, so those that have room give way before another has to be cut.
            shrunk = self.size / 2.0 ** (elapsed_s / (_TENSE_ROUNDS * max(request_s, _MIN_ROUND_S)))
            self.size = max(shrunk, min(self.size, max(1.0, self._ceiling / 4.0)))
            return

        size = self.size * 2.0 ** (elapsed_s / self._doubling_s(now, hearing, request_s))
        if int(size) > int(self.size) and size >= _STEP * self._stepped_to:
            lacks_witness = -inf < hearing.latest_at < self._stepped_at
            if lacks_witness and now - self._stepped_at < _WITNESS_WAIT_S:
                return
            self._stepped_at = now
            self._stepped_to = size

        self.size = size
        if self.size > self._ceiling / _SAFE_PART + 1.0:
            self._forget_harm(now)

    def _doubling_s(self, now: float, hearing: Hearing, request_s: float) -> float:
        round_s = max(request_s, _MIN_ROUND_S)
        is_strained = hearing.strain is Strain.TENSE or (
            self.is_cut and hearing.error < inf and not hearing.is_as_usual
        )
        rounds = _TENSE_ROUNDS if is_strained else 0.0
        if now < self._cautious_until:
            rounds = max(rounds, _CAUTIOUS_ROUNDS)
        if not self.is_cut:
            return rounds * round_s or min(max(request_s / 2.0, _MIN_DOUBLING_S), _MAX_DOUBLING_S)
        # Long requests overshoot by more before a cut, so less of that use is known to be safe.
        safe_part = _SAFE_PART if request_s <= _MIN_RECOVERY_S else 0.5
        if self.size >= safe_part * self._ceiling:
            rounds = max(rounds, self._probe_rounds)
        return max(rounds * round_s, round_s, _MIN_RECOVERY_S)

    def brake(self, now: float, use: float) -> float:
        """Hold back a little while the others are slow, which may be a hiccup. Return since when they have been."""
        if now >= self._braked_until:
            self._braked_at = now
            self._braked_to = _SAFE_PART * use
            self._use_before_brake = use
        self._braked_until = now + _BRAKE_S
        return self._braked_at

    def cut(self, now: float, use: float, slowdown: float, *, is_running: bool) -> None:
        """Halve the window, because the others are slow."""
        self.slow_at = now
        self._braked_until = -inf
        if self.size <= _MIN_SIZE and self.has_done_harm:
            return
        harmful = max(use, self._use_before_brake, min(self.size, 1.0))
        if not self.has_done_harm:
            self._size_before_cuts = max(self._size_before_cuts, self.size, use)
        self._cut = _Cut(now, slowdown, has_seen_end=not is_running)
        self._ceiling = harmful
        self._probe_rounds = min(2.0 * self._probe_rounds, _MAX_PROBE_ROUNDS)
        self.size = max(_MIN_SIZE, min(self.size, harmful / 2.0))
        self.judged_from = now
        self._stepped_to = 0.0

    def judge_cut(self, now: float, use: float, present: Hearing, since_cut: Hearing) -> bool:
        """End the trial of a cut if its effect is known. Return whether it was futile, and has been undone."""
        cut = self._cut
        assert cut is not None, "the window is on trial"
        if not cut.is_drained:
            # Running requests cannot be taken back.
            cut.is_drained = use < max(self.size, 1.0) + 0.5 and (cut.has_seen_end or use < 0.5)
            self.judged_from = now
            if use >= _SAFE_PART * self._ceiling and present.error < inf:
                cut.note_slowdown(present.slowdown)
            if present.strain is Strain.SLOW:
                self.slow_at = now
            return False

        relief = cut.slowdown_before - since_cut.slowdown
        is_over = now - self.judged_from >= _TRIAL_S
        if relief > min(_MIN_RELIEF, cut.slowdown_before / 2.0) and (is_over or since_cut.error <= _JUDGED_ERROR):
            self._cut = None
            is_clear = since_cut.slowdown < _MIN_RELIEF or relief > 2.0 * _MIN_RELIEF
            self.has_done_harm = self.has_done_harm or (is_clear and since_cut.error < inf)
            return False
        if is_over:
            self._cut = None
            self.size = self._ceiling if self.has_done_harm else self._size_before_cuts
            self._forget_harm(now)
        return is_over

    def _forget_harm(self, now: float) -> None:
        # That may be a mistake, since the other workers have windows of their own.
        self._cautious_until = now + _CAUTIOUS_S
        self._ceiling = inf
        self._size_before_cuts = 0.0
        self._probe_rounds = _MIN_PROBE_ROUNDS / 2
        self.has_done_harm = False
        self.slow_at = -inf
        self.rests_until = -inf
