"""Policies with the scheduler's interface whose verdict is known beforehand.

``SharedFifo`` and ``NoLimit`` are what people use instead; a test that they pass shows nothing. ``Ideal`` is
start-time fair queuing (Goyal, Vin and Cheng, 1996) with costs that it knows in advance, and the small credit for
sparse customers: a scenario that it fails is wrong. Its subclasses have one defect each, those that fair queues are
known for, and the judge must see them.
"""

from collections import deque
from math import inf

from ezthrottle_provider.scheduling import Caller, RequestClass, State

__all__ = ["CountsRequests", "ForgetsDebt", "HoardsCredit", "Ideal", "NoLimit", "SharedFifo"]


class _Ticket:
    """The controls' ticket."""

    __slots__ = ("caller", "cost", "reason", "state")

    def __init__(self, caller: Caller, cost: float = 0.0) -> None:
        self.caller = caller
        self.cost = cost
        self.state = State.WAITING
        self.reason = ""


class NoLimit:
    """Everything runs at once."""

    def submit(self, now: float, caller: Caller, kind: RequestClass) -> _Ticket:
        ticket = _Ticket(caller)
        ticket.state = State.GRANTED
        return ticket

    def finish(self, now: float, ticket: _Ticket, cost: float | None = None) -> None:
        ticket.state = State.FINISHED

    def cancel(self, now: float, ticket: _Ticket) -> None:
        raise AssertionError("nothing ever waits here")

    def dispatch(self, now: float) -> list[_Ticket]:
        return []

    def next_due(self) -> float | None:
        return None


class SharedFifo:
    """A concurrency limit with one FIFO queue for all customers, which rejects requests when it is full."""

    def __init__(self, *, slots: int, max_queue: float = inf) -> None:
        self._free = slots
        self._max_queue = max_queue
        self._queue: deque[_Ticket] = deque()

    def submit(self, now: float, caller: Caller, kind: RequestClass) -> _Ticket:
        ticket = _Ticket(caller)
        if self._free and not self._queue:
            self._free -= 1
            ticket.state = State.GRANTED
        elif len(self._queue) < self._max_queue:
            self._queue.append(ticket)
        else:
            ticket.state = State.REJECTED
            ticket.reason = "max_queue"
        return ticket

    def finish(self, now: float, ticket: _Ticket, cost: float | None = None) -> None:
        ticket.state = State.FINISHED
        self._free += 1

    def cancel(self, now: float, ticket: _Ticket) -> None:
        ticket.state = State.ABANDONED

    def dispatch(self, now: float) -> list[_Ticket]:
        granted = []
        while self._free and self._queue:
            ticket = self._queue.popleft()
            if ticket.state is State.WAITING:
                self._free -= 1
                ticket.state = State.GRANTED
                granted.append(ticket)
        return granted

    def next_due(self) -> float | None:
        return None


class _Flow:
    __slots__ = ("caller", "granted", "in_flight", "next_start_s", "spent", "tag", "waiting")

    def __init__(self, caller: Caller) -> None:
        self.caller = caller
        self.waiting: deque[_Ticket] = deque()
        self.tag = 0.0  # the start tag of its next request: charged cost / weight, and where it joined
        self.spent = 0.0
        self.granted = 0
        self.in_flight = 0
        self.next_start_s = -inf


class Ideal:
    """Start-time fair queuing of customers: the smallest start tag runs, and is charged at once what it will cost.

    It has no bounds, no keys and no memory limit, and it looks at every waiting customer at each pick.
    """

    def __init__(self, *, slots: int, credit_requests: float = 3.0) -> None:
        self._free = slots
        self._credit_requests = credit_requests
        self._flows: dict[str, _Flow] = {}
        self._backlog: dict[str, _Flow] = {}
        self._clock = 0.0
        self._next_cost = 0.0
        self._now = 0.0
        self._unreported: list[_Ticket] = []  # granted while somebody else submitted

    def set_next_cost(self, cost: float) -> None:
        """Learn what the next submitted request will be charged."""
        self._next_cost = cost

    def submit(self, now: float, caller: Caller, kind: RequestClass) -> _Ticket:
        ticket = _Ticket(caller, self._next_cost)
        flow = self._flows.get(caller.customer)
        if flow is None:
            flow = self._flows[caller.customer] = _Flow(caller)
        if not flow.waiting:
            self._join(flow)
            self._backlog[caller.customer] = flow
        flow.waiting.append(ticket)
        if self._free:
            self._unreported = [granted for granted in self.dispatch(now) if granted is not ticket]
        return ticket

    def finish(self, now: float, ticket: _Ticket, cost: float | None = None) -> None:
        ticket.state = State.FINISHED
        self._flows[ticket.caller.customer].in_flight -= 1
        self._free += 1

    def cancel(self, now: float, ticket: _Ticket) -> None:
        ticket.state = State.ABANDONED
        flow = self._flows[ticket.caller.customer]
        flow.waiting.remove(ticket)
        if not flow.waiting:
            del self._backlog[ticket.caller.customer]

    def dispatch(self, now: float) -> list[_Ticket]:
        self._now = now
        granted, self._unreported = self._unreported, []
        while self._free:
            chosen = None
            for flow in self._backlog.values():
                if (chosen is None or flow.tag < chosen.tag) and self._may_run(flow, now):
                    chosen = flow
            if chosen is None:
                break
            granted.append(self._grant(chosen, now))
        return granted

    def next_due(self) -> float | None:
        if self._unreported:
            return self._now
        if not self._free:
            return None
        later = [flow.next_start_s for flow in self._backlog.values() if flow.next_start_s > self._now]
        return min(later, default=None)

    def _grant(self, flow: _Flow, now: float) -> _Ticket:
        limits = flow.caller.limits
        ticket = flow.waiting.popleft()
        if not flow.waiting:
            del self._backlog[flow.caller.customer]
        ticket.state = State.GRANTED
        self._free -= 1
        self._clock = max(self._clock, flow.tag)
        cost = self._charge(ticket)
        flow.tag += cost / limits.weight
        flow.spent += cost
        flow.granted += 1
        flow.in_flight += 1
        if limits.rps is not None:
            interval = 1.0 / limits.rps
            flow.next_start_s = max(flow.next_start_s, now - interval) + interval
        return ticket

    def _may_run(self, flow: _Flow, now: float) -> bool:
        limit = flow.caller.limits.max_concurrent
        return flow.next_start_s <= now and (limit is None or flow.in_flight < limit)

    def _join(self, flow: _Flow) -> None:
        """Place a customer that had nothing waiting: a small credit at most, and its debt is not forgotten."""
        mean = flow.spent / flow.granted if flow.granted else 0.0
        flow.tag = max(flow.tag, self._clock - self._credit_requests * mean / flow.caller.limits.weight)

    def _charge(self, ticket: _Ticket) -> float:
        return ticket.cost


class CountsRequests(Ideal):
    """Defect: each request counts the same, however long it holds a slot."""

    def _charge(self, ticket: _Ticket) -> float:
        return 0.01


class ForgetsDebt(Ideal):
    """Defect: a customer is new each time its queue was empty (what deficit round robin does with its deficit)."""

    def _join(self, flow: _Flow) -> None:
        flow.tag = self._clock


class HoardsCredit(Ideal):
    """Defect: an idle customer returns with credit for all of its idle time."""

    def _join(self, flow: _Flow) -> None:
        return
