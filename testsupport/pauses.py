"""Random times in which a simulated server does not run. Its clients and its database go on."""

from bisect import bisect
from random import Random

KINDS = ("collections", "cpu-limit")
_PERIOD_S = 0.1  # of a container's CPU limit
_LONGEST_RUN_S = 600.0


class Pauses:
    """Garbage collections, or spells at a CPU limit. One of them begins just after ``event_s``, as a flood does."""

    def __init__(self, kind, seed, event_s):
        random = Random(f"pauses {seed}")
        begins_s = [event_s + random.uniform(0.0, 0.15)]
        begins_s += [random.uniform(0.0, _LONGEST_RUN_S) for _ in range(round(_LONGEST_RUN_S / 15.0))]
        self._spans = []
        for at_s in sorted(begins_s):
            if kind == "collections":
                spans = [(at_s, at_s + random.uniform(0.1, 0.5))]
            else:
                stopped_s = random.uniform(0.3, 0.8) * _PERIOD_S
                starts_s = (at_s + number * _PERIOD_S for number in range(random.randint(5, 50)))
                spans = [(start_s, start_s + stopped_s) for start_s in starts_s]
            self._spans += [span for span in spans if not self._spans or span[0] > self._spans[-1][1]]

    def runs_again_at(self, at_s):
        """Return the end of the pause at this time, or else the time itself."""
        earlier = bisect(self._spans, at_s, key=lambda span: span[0])
        return max(at_s, self._spans[earlier - 1][1]) if earlier else at_s


def let_notice_pauses(provider):
    """Give a provider in virtual time its watch for pauses. The judge also runs releases that have none."""
    if pause_watch := getattr(provider.runtime.gate, "pause_watch", None):
        pause_watch.work_s = lambda: 0.0
