"""Checks every status message in a random scenario against the simulation's own record of its requests.

    python -m tests.monitor.truth FIRST LAST    lists the false statements in the scenarios with these seeds

A message is split into claims, and a claim that no check knows counts as false. A number may be off by ``TOLERANCE``,
as a message keeps it until then.
"""

import logging
import re
import sys
from collections import Counter
from functools import cache
from itertools import accumulate
from math import inf
from statistics import fmean
from typing import NamedTuple

from ezthrottle_provider.replay.simulation.model import _scope_of
from testsupport.simulation.random_scenarios import NOTHING_SET, draw_calm, draw_flood
from testsupport.simulation.traffic import Simulation

TOLERANCE = 1.6  # 1.5, and rounding
TIME = r"([\d.]+) (ms|s|min)"
UNITS_S = {"ms": 0.001, "s": 1.0, "min": 60.0}
CLAIMS = {}


def claim(pattern):
    return lambda check: CLAIMS.setdefault(pattern, check)


def is_between(reported, low, high):
    return low / TOLERANCE <= reported <= high * TOLERANCE


def names_in(text):
    return set(re.split(", | and ", text))


class Request(NamedTuple):
    """A simulated request. A time is infinite if the request never got so far."""

    customer: str
    path: str
    sent_s: float
    queued_s: float  # when it reached the fair queue, after any wait for a thread of the server
    began_s: float
    ended_s: float
    reason: str  # why it was rejected


class Truth:
    """What had happened in one process by the time ``now``."""

    def __init__(self, requests, now, slots):
        self.now = now
        self.slots = slots
        self.requests = [one for one in requests if one.queued_s <= now]
        self.lately = [one for one in self.requests if one.ended_s >= now - 21.0]
        self.waits = cache(self.waits)

    def running(self, at):
        return [one for one in self.lately if one.began_s - 1e-6 <= at <= one.ended_s + 1e-6]  # clocks round

    def waits(self, span_s):
        """Return the longest wait in the fair queue of each customer, among those that reached into the span."""
        waits = Counter()
        for one in self.lately:
            if one.began_s > one.queued_s and (until := min(one.began_s, one.ended_s, self.now)) >= self.now - span_s:
                waits[one.customer] = max(waits[one.customer], until - one.queued_s)
        return waits

    def rejected(self, span_s):
        return [one for one in self.lately if one.reason and self.now - span_s <= one.ended_s <= self.now]

    def slowdown(self, path, customer=None):
        """Return the least and the most that can be called the present latency, divided by an earlier one."""
        own = [one for one in self.requests if one.path == path and customer in (None, one.customer)]
        done = sorted((one.ended_s, one.ended_s - one.began_s) for one in own if one.began_s <= one.ended_s <= self.now)
        sums = accumulate(took_s for at, took_s in done if at <= self.now - 4.0)
        before = [total / count for count, total in enumerate(sums, 1)][2:]
        # After a slow start, no mean from the start on is the usual latency, but that of a later stretch is.
        before += [fmean(took_s for _, took_s in done[at - 50 : at]) for at in range(50, len(before), 50)]
        spans = [[took_s for at, took_s in done if at > done[-1][0] - span_s] for span_s in (4.0, 12.0)]
        present = [fmean(span) for span in (*spans, [took_s for _, took_s in done[-3:]])]
        return min(present) / max(before), max(present) / min(before)

    def is_true(self, text):
        """Check the claims of a message, from left to right."""
        self.flooders = set()  # as named earlier in the message
        while text:
            for pattern, check in CLAIMS.items():
                if match := re.match(pattern, text):
                    if not check(self, *match.groups()):
                        return False
                    text = text[match.end() :].lstrip(",;: ")
                    break
            else:
                return False
        return True

    @claim("all is well: requests complete, and nobody waits for long")
    def _(self):
        completes = any(self.now - 62.0 <= one.ended_s <= self.now for one in self.requests)
        return completes and max(self.waits(2.0).values(), default=0.0) < 1.3 and not self.rejected(13.0)

    @claim("(?:the status is not known yet|latency is above its baseline, but|requests have run for over 30 s, and).*")
    def _(self):
        return True  # these say that something is not known

    @claim("no requests come, so nothing is known")
    def _(self):
        return not any(one.queued_s > self.now - 3.0 for one in self.lately)

    @claim(r"([\w, ]+?) (?:sends|each send) far more than (?:its|their) share")
    def _(self, names):
        self.flooders = names_in(names)
        own = [one for one in self.lately if one.ended_s >= self.now - 2.5 and one.customer in self.flooders]
        counts = [
            sum(one.queued_s <= self.now - ago_s <= one.ended_s for one in own) for ago_s in (0.0, 1.0, 1.25, 2.0, 2.5)
        ]
        share = min(self.slots) * len(self.flooders) / len({one.customer for one in self.lately})
        return max(counts) >= 2 * share

    @claim(r"on GET (/\w+)")
    def _(self, path):
        return any(one.path == path and one.customer in self.flooders for one in self.lately)

    @claim(f"([\\w ]+) has (\\d+) requests stalled on GET (/\\w+), for up to {TIME}")
    def _(self, name, count, path, number, unit):
        old = [one for one in self.running(self.now) if one.customer == name and self.now - one.began_s >= 2.0]
        longest_s = max((self.now - one.began_s for one in old), default=0.0)
        is_as_long = is_between(float(number) * UNITS_S[unit], 2.0, longest_s)
        return path in {one.path for one in old} and is_between(int(count), 0, len(old)) and is_as_long

    @claim(r"others wait less than ([\d.]+) s for a slot")
    def _(self, bound_s):
        return all(wait_s < float(bound_s) for name, wait_s in self.waits(3.0).items() if name not in self.flooders)

    @claim(f"(?:others|requests(?: of ([\\w, ]+?))?) wait up to {TIME}")
    def _(self, names, number, unit):
        least, most = (
            max((wait_s for name, wait_s in self.waits(span_s).items() if name not in self.flooders), default=0.0)
            for span_s in (0.0, 8.0)
        )
        waiting = set(+self.waits(8.0))
        are_named = len(waiting) > 3 if names == "several customers" else not names or names_in(names) <= waiting
        return are_named and is_between(float(number) * UNITS_S[unit], least, most)

    @claim(f"requests wait about {TIME} for a thread of the server")
    def _(self, number, unit):
        waits_s = [one.queued_s - one.sent_s for one in self.lately]
        return is_between(float(number) * UNITS_S[unit], min(waits_s), max(waits_s))

    @claim(r"([\w, ]+?) sends? far more than (?:its|their) share")
    def _(self, names):
        self.flooders = names_in(names)
        counts = Counter(one.customer for one in self.lately)
        return all(counts[name] > counts.total() / len(counts) for name in names_in(names))

    @claim(r"all (\d+) slots are busy")
    def _(self, slots):
        return len(self.running(self.now)) >= int(slots)

    @claim(r"others use GET (\S+), which is slower than before")
    def _(self, path):
        is_used = any(one.path == path and one.customer not in self.flooders for one in self.lately)
        return is_used and self.slowdown(path)[1] >= 1.3

    @claim(r"(?:for ([\w ]+), )?GET (\S+) (?:takes )?([\d.]+) times(?: as long as before)?")
    def _(self, customer, path, times):
        least, most = self.slowdown(path, customer)
        return most >= 1.3 and is_between(float(times), least, most)

    @claim(r"and \d+ more routes are slower")
    def _(self):
        return len({one.path for one in self.requests}) > 3

    @claim(r"([\w ]+) has most of the running requests")
    def _(self, name):
        running = [one.customer for one in self.running(self.now)]
        return 2 * running.count(name) >= len(running)

    @claim(r"requests of ([\w, ]+?) are rejected \(([\w, ]+)\)")
    def _(self, names, reasons):
        rejected = self.rejected(18.0)
        customers = {one.customer for one in rejected}
        count = re.fullmatch(r"(\d+) customers", names)
        are_named = is_between(int(count[1]), 0, len(customers)) if count else names_in(names) <= customers
        return are_named and names_in(reasons) <= {one.reason for one in rejected}

    @claim(r"(\d+) of the running requests (?:is|are) stalled on (?:several routes, such as )?GET (/\w+)(?:, far.*)?")
    def _(self, count, path):
        old = [one.path for one in self.running(self.now) if self.now - one.began_s >= 4.0]
        return path in old and is_between(int(count), 0, len(old))

    @claim("no request completes")
    def _(self):
        return not any(one.began_s < inf and self.now - 3.0 < one.ended_s < self.now for one in self.lately)

    def small_customers_suffer(self, usual_s):
        """Tell whether the requests of small customers took three times ``usual_s``, in each third of 15 s."""
        small = of_small_customers(self.requests)
        thirds = ([one for one in small if 0.0 <= one.ended_s - self.now + ago_s < 5.0] for ago_s in (15.0, 10.0, 5.0))
        return all(third and mean_s(third) >= 3 * usual_s for third in thirds)


def of_small_customers(requests):
    path = "/small" if any(one.path == "/small" for one in requests) else "/a"
    return [one for one in requests if one.path == path and one.customer[:5] in ("small", "custo")]


def mean_s(requests):
    return fmean(one.ended_s - one.sent_s for one in requests)


class _Process(Simulation._process_class):
    """Also records when each request reaches the fair queue, and how the queue names its customer."""

    is_monitored = True

    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        self.entered = []
        self.names = {}

    def _enter(self, request):
        self.entered.append((request, self.loop.now))
        if request.sent.customer not in self.names:
            self.names[request.sent.customer] = self.provider.runtime.identity.identify(_scope_of(request.sent)).account
        super()._enter(request)

    def record(self):
        requests = []
        for one, at in self.entered:
            times = (inf if time_s is None else time_s for time_s in (one.began_s, one.ended_s))
            requests.append(Request(one.sent.customer, one.sent.path, one.sent.at_s, at, *times, one.reason))
        return requests


class _Simulation(Simulation):
    _process_class = _Process


def check(seed):
    """Return how many messages a scenario had, and the false ones. Odd seeds are floods; a third have a fixed limit."""
    scenario = (draw_flood if seed % 2 else draw_calm)(seed)
    options = {"processes": scenario.processes, "threads": scenario.threads, "changes": scenario.changes, "seed": seed}
    queue = scenario.ideal_limit if seed % 3 == 0 else NOTHING_SET
    simulation = _Simulation(scenario.service, scenario.traffic, queue=queue, **options)
    reported = {process: {} for process in simulation._processes}
    for second in range(1, int(scenario.seconds) + 20):
        simulation.run(second)
        for process, by_time in reported.items():
            monitor = process.provider.runtime.monitor
            monitor.take_sample()  # as the dashboard does
            samples = monitor.samples()
            slots = [pool.slots for sample in samples[-3:] for pool in sample.pools.values()]
            by_time[samples[-1].at - process.provider.runtime.gate.clock() + second] = monitor.findings, slots
    # The usual time comes from all processes, and by the time of sending: the first to complete are the quick ones.
    small = of_small_customers([one for process in reported for one in process.record()])
    early = [one for one in small if one.sent_s < min(30.0, scenario.event_at_s) and one.ended_s < inf]
    count = 0
    false = []
    usual_s = mean_s(early) if early else inf
    for process, by_time in reported.items():
        requests = process.record()
        names = {account: name for name, account in process.names.items()}
        truths = {}
        for now, (findings, slots) in by_time.items():
            truth = truths[now] = Truth(requests, now, slots)
            count += len(findings)
            for finding in findings:
                text = re.sub(r"key:\w+", lambda match, names=names: names[match[0]], finding.text)
                past = text.removeprefix("a moment ago: ")
                if not any(truths[at].is_true(past) for at in truths if now - at <= (0.0 if past == text else 4.0)):
                    false.append(f"{seed} at {now:.0f} s: {text}")
                elif finding.kind == "calm" and truth.small_customers_suffer(usual_s):
                    false.append(f"{seed} at {now:.0f} s, while small customers suffer: {text}")
    return count, false


def _main(first, last):
    logging.disable()
    messages = wrong = 0
    for seed in range(int(first), int(last)):
        count, false = check(seed)
        messages += count
        wrong += len(false)
        for line in false[:3]:
            print(f"{line} (of {len(false)})", flush=True)
    print(f"{wrong} of {messages} messages are false")


if __name__ == "__main__":
    _main(*sys.argv[1:])
