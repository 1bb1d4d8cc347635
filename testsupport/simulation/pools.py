"""A pool of connections in a simulated process. Behind a queue, it takes turns as the app's real pools do."""

from collections import deque
from contextvars import Context
from math import inf

from ezthrottle_provider.inbound.app_pools.app_pool import AppPool
from ezthrottle_provider.inbound.app_pools.checkout_waits import CheckoutWait
from ezthrottle_provider.inbound.app_pools.checkouts import ask_for_place
from ezthrottle_provider.inbound.middleware.admission import RUNNING_REQUEST


class SimulatedPool:
    def __init__(self, loop, size):
        self._loop = loop
        self._counted = AppPool("simulated", size)
        self._claims = {}
        # Without a queue, the places are handed out in the order of arrival.
        self._free = size
        self._line = deque()

    def take(self, request, then):
        """Call ``then`` with the request once that has a place."""
        if request.admission is not None:
            Context().run(self._take_turn, request, then)
        elif self._free:
            self._free -= 1
            then(request)
        else:
            self._line.append((request, then))

    def give_back(self, request):
        if request in self._claims:
            self._counted.end(self._claims.pop(request))
        elif request.sent.work_s and self._line:
            following, then = self._line.popleft()
            self._loop.at(self._loop.now, then, following)
        elif request.sent.work_s:
            self._free += 1

    def _take_turn(self, request, then):
        RUNNING_REQUEST.set(request.admission)
        claim = self._claims[request] = ask_for_place(self._counted)
        if not claim.is_waiting:
            then(request)
            return

        def step():
            nonlocal wait, timer
            if wait is None:
                return
            if timer is not None:
                timer.cancel()
            sleep_s = wait.next_sleep_s()
            if not sleep_s:
                ended, wait = wait, None
                ended.__exit__()
                then(request)
            elif sleep_s < inf:
                timer = self._loop.call_later(sleep_s, step)

        timer = None
        claim.wake = lambda: self._loop.at(self._loop.now, step)
        wait = CheckoutWait(self._counted, claim, None, self._loop.time).__enter__()
        step()
