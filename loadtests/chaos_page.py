"""The dashboard's status message in twelve situations on real servers.

Each situation begins after 20 s of normal traffic. The message must name it after 15 s, and at every second from 60 s
on; after 5 s it may still say that the cause is not known. Silence is seen only after 5 s without a request, so that
situation is first looked at after 8 s. The message may change at most once a minute. The situations are each other's
controls, because they need different messages.

    python -m loadtests.chaos_page [--seconds 120] [--situations "a flood"]
"""

import html
import re
import time
import urllib.request
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from itertools import pairwise
from math import ceil
from typing import NamedTuple

from loadtests.harness.reports import Report
from loadtests.harness.runner import run
from testsupport.dashboard.clients import Site, site
from testsupport.dashboard.serving import LOGGED_IN
from testsupport.helpers import unused_port

__all__ = ["FULL", "Plan", "measure"]

_AT_ONCE = 6  # more would fill two cores
_BEFORE_S = 20.0
_LOOKS_S = (15, 60)


class Situation(NamedTuple):
    """What happens, and a pattern for the sentence."""

    begin: Callable[[Site], object]
    says: str
    slots: int = 8
    first_look_s: int = 5


def _calls(*names: str, connections: int = 1, pause_s: float = 0.0) -> Callable[[Site], object]:
    return lambda served: [served.call(name, pause_s=pause_s, connections=connections) for name in names]


SITUATIONS = {
    "an ordinary day": Situation(lambda served: None, "All is well"),
    "a flood": Situation(_calls("scraper", connections=60), "scraper sends"),
    "a slow database": Situation(lambda served: served.stage(orders=0.4, reports=0.6), "as long as before"),
    "every answer is a 500": Situation(lambda served: served.stage(status=500), "5xx"),
    "everything hangs": Situation(lambda served: served.stage(orders=1e6, reports=1e6), "stalled"),
    "a rush": Situation(_calls(*(f"customer-{number}" for number in range(60)), pause_s=0.05), "wait up to", slots=2),
    "twice as many requests": Situation(Site.start_normal_traffic, "All is well"),
    "two floods": Situation(_calls("importer", "scraper", connections=60), "importer and scraper"),
    "one slow route": Situation(lambda served: served.stage(reports=0.8), "GET /reports takes"),
    "every key is refused": Situation(lambda served: served.stage(status=401), "are 401"),
    "a quota is used up": Situation(_calls("acme", connections=3), "acme has used up"),
    "no requests arrive": Situation(Site.stop_clients, "No requests come", first_look_s=8),
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """Which situations, and for how long each is watched: 60 s or more."""

    seconds: int
    situations: tuple[str, ...] = field(metadata={"choices": list(SITUATIONS)})


FULL = Plan(seconds=70, situations=tuple(SITUATIONS))


def measure(plan: Plan) -> Report:
    """Watch the page in each situation, some of them at once."""
    report = Report("Status messages", "Situation", "At first", "At the end", "Wrong")
    for first in range(0, len(plan.situations), _AT_ONCE):
        for name, headlines in _watch(plan.situations[first : first + _AT_ONCE], plan.seconds).items():
            pattern = SITUATIONS[name].says
            later = headlines[_LOOKS_S[-1] - 1 :]
            wrong = {one for one in (headlines[_LOOKS_S[0] - 1], *later) if pattern not in one}
            early = headlines[SITUATIONS[name].first_look_s - 1]
            if pattern not in early and "not known" not in early:
                wrong.add(early)
            report.row(name, early, headlines[-1], wrong or "")
            report.at_most(f"{name}: wrong messages", len(wrong), 0)
            report.at_most(
                f"{name}: changes", sum(one != other for one, other in pairwise(later)), ceil(len(later) / 60)
            )
    return report


def _watch(names: Sequence[str], seconds: int) -> dict[str, list[str]]:
    with ExitStack() as stack:
        sites = {name: stack.enter_context(site(unused_port(), SLOTS=str(SITUATIONS[name].slots))) for name in names}
        for served in sites.values():
            served.start_normal_traffic()
        time.sleep(_BEFORE_S)
        for name, served in sites.items():
            SITUATIONS[name].begin(served)
        headlines: dict[str, list[str]] = {name: [] for name in names}
        begun = time.monotonic()
        for second in range(1, seconds + 1):
            time.sleep(max(0.0, begun + second - time.monotonic()))
            for name, served in sites.items():
                headlines[name].append(_sentence(served))
    return headlines


def _sentence(served: Site) -> str:
    with urllib.request.urlopen(urllib.request.Request(served.page, headers=LOGGED_IN), timeout=10) as answer:
        first = answer.read().decode().partition("<h1>")[2].partition("</h1>")[0]
    return html.unescape(re.sub(r"<[^>]+>", "", first))


if __name__ == "__main__":
    run(measure, FULL)
