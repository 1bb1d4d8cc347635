"""The judge: an app that works without the middleware must work with it.

An app *works* if none of its requests fails or stays unanswered. With the middleware, then:

1. Every request still ends, and no more threads run than the app has allowed.
2. No request fails. A flooder's own requests do not count.
3. Without a flood, the throughput is at least 0.95: the clients need little more time to send the same requests.
4. Without a flood, no response takes longer than twice the slowest did, plus 0.25 s.

An app in which one customer's long requests want more than three quarters of a pool *fills* it. The reserve may delay
such an app, so the rules 3 and 4 do not apply to it.
"""

from dataclasses import dataclass

from .runs import Run, run_app
from .shapes import App, draw_app

MIN_THROUGHPUT = 0.95
_FILLING_PART = 0.75


@dataclass(frozen=True, slots=True)
class Verdict:
    app: App
    bare: Run
    ours: Run

    @property
    def group(self) -> str:
        if self.bare.failed or self.bare.stuck:
            return "fails without us"
        if self.app.flood_clients:
            return "flood"
        return "filled" if self.bare.long_part > _FILLING_PART else "ordinary"

    @property
    def throughput(self) -> float:
        return self.bare.clients_s / self.ours.clients_s if self.ours.clients_s else 0.0

    @property
    def failures(self) -> list[str]:
        """What goes against the rules 1 and 2."""
        found = []
        if self.ours.stuck:
            found.append(f"{self.ours.stuck} requests never end")
        if self.ours.failed:
            found.append(f"{self.ours.failed} requests fail")
        if self.app.thread_limit and self.ours.most_threads > self.app.thread_limit:
            found.append(f"{self.ours.most_threads} threads run, of {self.app.thread_limit} allowed")
        return found

    @property
    def delays(self) -> list[str]:
        """What goes against the rules 3 and 4."""
        found = []
        if self.throughput < MIN_THROUGHPUT:
            found.append(f"the throughput is {self.throughput:.2f}")
        if self.ours.slowest_s > 2 * self.bare.slowest_s + 0.25:
            found.append(f"the slowest takes {self.ours.slowest_s:.2f} s, and {self.bare.slowest_s:.2f} s without us")
        return found

    @property
    def harms(self) -> list[str]:
        """What goes against the rules that apply to this app."""
        if self.group == "fails without us":
            return []
        return self.failures + (self.delays if self.group == "ordinary" else [])


def judge(app: App | int, database_url: str, **options) -> Verdict:
    """Run an app, or that of a seed, without the middleware and with it. ``options`` are the middleware's."""
    if isinstance(app, int):
        app = draw_app(app)
    bare = run_app(app, database_url)
    ours = run_app(app, database_url, bare, **options)
    return Verdict(app, bare, ours)
