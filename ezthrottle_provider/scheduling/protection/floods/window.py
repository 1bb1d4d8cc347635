"""The size of the flooders' window: how many connections their requests may stand for, in one server.

1. It begins small, and doubles until the other customers are slow, as in TCP's slow start.
2. From then on it follows their slowdown steadily, which averages the noise.
3. A slowdown has another cause if the flooders run no more than has been harmless. That slowdown is *accepted*.
"""

from __future__ import annotations

from math import exp, inf, log
from typing import Final, NamedTuple

from .customers import LOOK_S
from .flooders import FREE_REQUESTS
from .routes import INSTANT_S
from .slowdown import TOLERATED, Slowdown

_DOUBLING_S: Final = 0.6
# The size changes by this much each second, for a slowdown that is off by one. Both are logarithms.
_GAIN: Final = 0.7
# A use counts as the same as another up to this factor.
_MARGIN: Final = 1.5
# The time constants of the means that follow quickly, and of those that follow slowly.
_SOON_S: Final = 1.0
SLOWLY_S: Final = 15.0


class Load(NamedTuple):
    use: float  # of all flooders in this server
    others_burst: float  # the part of the window that the other customers take
    is_held: bool  # a flooder's request waits for the window
    request_s: float  # how long the flooders' requests take


class Window:
    """It lasts as long as anybody floods."""

    def __init__(self, size: float) -> None:
        self.size = size
        self.accepted = 0.0  # the slowdown that has another cause
        self.calm_s = inf  # since the others were last slow
        self._slow_s = 0.0  # for how long they have been slow lately
        self._harmful_use = 0.0  # when they last were
        self._starved_s = 0.0  # for how long the flooders have had next to nothing
        self._unheld_s = 0.0  # for how long the flooders have had all that they want
        self._harmless_use = 0.0  # meanwhile

    @property
    def has_found_harm(self) -> bool:
        return self._harmful_use > 0.0

    def update(self, elapsed_s: float, load: Load, slowdown: Slowdown) -> None:
        self._learn_harmless_use(elapsed_s, load, slowdown)
        if self._accept_other_cause(elapsed_s, load, slowdown):
            return
        self._fade_accepted(elapsed_s, slowdown)
        self._note_harm(elapsed_s, load, slowdown)
        self._resize(elapsed_s, load, slowdown)

    def _learn_harmless_use(self, elapsed_s: float, load: Load, slowdown: Slowdown) -> None:
        is_quick = slowdown.mean + self.accepted + slowdown.error / 2 < TOLERATED
        self._unheld_s = 0.0 if load.is_held else self._unheld_s + elapsed_s
        if is_quick and self._unheld_s > slowdown.age_s and self.calm_s > SLOWLY_S:
            self._harmless_use += (load.use - self._harmless_use) * 2 * elapsed_s / max(_SOON_S, slowdown.age_s)

    def _accept_other_cause(self, elapsed_s: float, load: Load, slowdown: Slowdown) -> bool:
        """Apply rule 3, and return whether a slowdown has been accepted."""
        if slowdown.mean > TOLERATED and load.use < _MARGIN * self._harmless_use:
            self.accepted += elapsed_s / _SOON_S * slowdown.mean
            self.size = max(self.size, _MARGIN * self._harmless_use)
            return True

        has_next_to_nothing = self.size <= _MARGIN and max(load.use, load.others_burst) <= FREE_REQUESTS
        self._starved_s = self._starved_s + elapsed_s if has_next_to_nothing else 0.0
        if self._starved_s > _SOON_S + 2 * slowdown.age_s and slowdown.mean > TOLERATED:
            self.accepted += slowdown.mean
            self._harmful_use = self._slow_s = self._starved_s = 0.0
            return True
        return False

    def _fade_accepted(self, elapsed_s: float, slowdown: Slowdown) -> None:
        if slowdown.mean < 0.0:
            self.accepted = max(0.0, self.accepted + elapsed_s / _SOON_S * slowdown.mean / 2)
        elif self.has_found_harm:
            # Otherwise a flood would keep up a slowdown whose other cause has ended.
            self.accepted -= self.accepted * elapsed_s / SLOWLY_S

    def _resize(self, elapsed_s: float, load: Load, slowdown: Slowdown) -> None:
        size = self.size * exp(self._growth(load, slowdown) * elapsed_s)
        # A size far from the use has not been tried.
        untried = load.use + 1.0 if slowdown.is_slow and self.has_found_harm else _MARGIN * load.use + FREE_REQUESTS
        largest = max(untried, min(self.size, untried + load.others_burst))
        smallest = max(1.0, min(self.size, load.use / 2))
        self.size = max(smallest, min(size, largest))

    def _note_harm(self, elapsed_s: float, load: Load, slowdown: Slowdown) -> None:
        """A hiccup is no harm. And once the window has outgrown the harmful use, it doubles again."""
        self.calm_s += elapsed_s
        change_s = elapsed_s if slowdown.is_slow else -elapsed_s / 2
        self._slow_s = min(max(0.0, self._slow_s + change_s), _DOUBLING_S)
        if self._slow_s >= _DOUBLING_S:
            self.calm_s = 0.0
            self._harmful_use = max(load.use, self.size)
            self._harmless_use = 0.0
        elif self.size > _MARGIN * self._harmful_use + FREE_REQUESTS:
            self._harmful_use = 0.0

    def _growth(self, load: Load, slowdown: Slowdown) -> float:
        """Return the change in one second, as a logarithm."""
        error = TOLERATED - max(0.0, slowdown.mean)
        if error < 0.0:
            # Uneven samples must not shrink the window by chance.
            return _GAIN * error if self.has_found_harm or slowdown.is_slow else 0.0
        if self.has_found_harm:
            # Long requests cannot be taken back, so they are added slowly.
            return _GAIN * error / max(1.0, load.request_s)
        # Such requests can be taken back at once, and do not stay this quick at a full database.
        if 0.0 < load.request_s < 2 * INSTANT_S:
            return log(2.0) / LOOK_S
        has_done_harm = self.calm_s < inf and self.accepted < TOLERATED
        if has_done_harm:
            return log(2.0) / max(_DOUBLING_S, slowdown.age_s, load.request_s)
        # Old samples have not seen the present size, which matters more if the requests are long.
        return log(2.0) / max(_DOUBLING_S, slowdown.age_s, min(load.request_s, slowdown.age_s**2 / _SOON_S))
