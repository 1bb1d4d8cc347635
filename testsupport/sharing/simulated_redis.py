"""Stands in for the sync threads of providers in virtual time. The scripts are the real ones, on a real server."""

from collections import Counter
from functools import cache
from itertools import count
from math import inf
from multiprocessing.util import Finalize
from os import getpid

import redis

from ezthrottle_provider.sharing.exchange.round_trip import parse_answers, render_calls
from ezthrottle_provider.sharing.exchange.state import ProcessState
from ezthrottle_provider.sharing.scripts import BURSTS, CENSUS, CHARGE, LINE
from testsupport.redis_servers import redis_server

from .script_replay import NAMES, START_US, Replay

_PROBE_S = 0.25  # after a failed sync


@cache
def _client_of(pid):
    """Each process has a server of its own, since the simulated clock is one for a server."""
    server = redis_server(own=True).__enter__()
    Finalize(None, server.__exit__, (None, None, None), exitpriority=0)
    return redis.Redis.from_url(server.url, protocol=2)


class SimulatedRedis:
    """A message takes ``one_way_s`` to get there. It is gone between the two times of ``outage_s``."""

    def __init__(self, loop, *, one_way_s=0.0005, outage_s=(inf, inf)):
        self.loop = loop
        self.one_way_s = one_way_s
        self._calls = Counter()  # by script
        self._cpu_s = 0.0
        self._outage_s = outage_s
        self._replay = Replay(_client_of(getpid()), CHARGE, LINE, BURSTS, CENSUS)
        self._members = {}
        self._numbers = count()

    def join(self, provider):
        name = f"worker-{next(self._numbers)}"
        self._members[name] = _Member(self, provider.runtime.gate, name)

    def take_load(self):
        """Return the calls and the server's CPU time since the last time."""
        cpu = self._replay.client.info("cpu")
        before_s, self._cpu_s = self._cpu_s, cpu["used_cpu_user"] + cpu["used_cpu_sys"]
        calls, self._calls = self._calls, Counter()
        return calls, self._cpu_s - before_s

    def call(self, member, request):
        now = self.loop.time()
        if self._outage_s[0] <= now < self._outage_s[1]:
            self.loop.call_later(self.one_way_s, member.fail)
            return

        calls = render_calls(request, NAMES)
        self._calls.update(script.name for script, _, _ in calls)
        answers, wakeups = self._replay.run_calls(START_US + round(now * 1e6), calls)
        self.loop.call_later(self.one_way_s, member.receive, request, parse_answers(request, answers))
        for name, message in wakeups:
            self.loop.call_later(self.one_way_s, self._members[name].wake, message)


class _Member:
    def __init__(self, server, gate, name):
        self._server = server
        self._gate = gate
        self._state = ProcessState(gate.scheduler, process=name)
        self._is_syncing = self._is_woken = False
        self._probes_at = -inf
        self._timer = None
        gate.share(self._plan)
        self._plan()

    def _plan(self):
        if self._is_syncing:
            return
        due_at = -inf if self._is_woken else self._state.due_at()
        due_at = self._probes_at if self._probes_at > -inf else due_at
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._server.loop.call_later(max(0.0, due_at - self._gate.clock()) + 1e-6, self._send)

    def _send(self):
        self._is_syncing = True
        self._is_woken = False
        request = self._state.build_request(self._gate.clock())
        self._server.loop.call_later(self._server.one_way_s, self._server.call, self, request)

    def receive(self, request, reply):
        self._probes_at = -inf
        self._state.apply_reply(self._gate.clock(), request, reply)
        self._end_sync()

    def fail(self):
        self._probes_at = self._gate.clock() + _PROBE_S
        self._state.record_failure(self._gate.clock())
        self._end_sync()

    def _end_sync(self):
        self._gate.tick_by(self._gate.poll())
        self._is_syncing = False
        self._plan()

    def wake(self, message):
        self._is_woken |= self._state.lines.note_wakeups([message])
        self._plan()
