"""A scheduler as the gate uses it, one call at a time, with the time passed in."""

from ezthrottle_provider.scheduling import Caller, Limits, RequestClass, Scheduler, State
from ezthrottle_provider.scheduling.protection.rules import PoolProtection

__all__ = ["EQUAL", "SchedulerHarness", "caller", "unverified_caller"]

EQUAL = Limits()


def caller(name="acme", key="key", *, verified=True, limits=EQUAL, priority=5):
    return Caller(name, key, verified, limits, priority)


def unverified_caller(name, key="-"):
    return caller(name, key, verified=False)


class SchedulerHarness:
    """A scheduler whose every step is followed by ``dispatch``, as in the gate; the time is what the test says."""

    def __init__(self, slots=1, **options):
        self.scheduler = Scheduler(protect=PoolProtection, slots=slots, **options)
        self.pool = self.scheduler.pools["default"]
        self.now = 100.0

    def submit(self, who="acme", **options):
        ticket = self.scheduler.submit(self.now, caller(who) if isinstance(who, str) else who, RequestClass(**options))
        self.dispatch()
        return ticket

    def finish(self, ticket, cost=None):
        self.scheduler.finish(self.now, ticket, cost)
        return self.dispatch()

    def dispatch(self, after_s=0.0):
        self.now += after_s
        return self.scheduler.dispatch(self.now)

    def serve(self, cost=1.0, *, of=None):
        """Finish what runs, request by request, until nothing does; return who was served in which order."""
        order = []
        running = list(of)
        while running:
            ticket = running.pop(0)
            order.append(ticket.caller.customer)
            running += [granted for granted in self.finish(ticket, cost) if granted.state is State.GRANTED]
        return order

    def table(self):
        return sorted(flow.id for _, flow in self.scheduler.customers())
