"""What the page says first in twelve situations on real servers, for two minutes each.

It must never be wrong after 5, 15 and 60 s or later, and change at most once a minute while the situation stays.

    python -m loadtests.chaos_page [--seconds 120]
"""

from __future__ import annotations

import argparse
import html
import json
import re
import sys
import time
import urllib.request
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from itertools import pairwise
from typing import NamedTuple

from tests.helpers import unused_port
from tests.page.crowds import Site, site

__all__ = ["main"]

_AT_ONCE = 6
_BEFORE_S = 20.0
_LOOKS_S = (5, 15, 60)


class Situation(NamedTuple):
    """What happens, and a pattern for the sentence."""

    begin: Callable[[Site], object]
    says: str
    slots: int = 8


def _calls(*names: str, connections: int = 1, pause_s: float = 0.0) -> Callable[[Site], object]:
    return lambda served: [served.call(name, pause_s=pause_s, connections=connections) for name in names]


SITUATIONS = {
    "an ordinary day": Situation(lambda served: None, "All is well"),
    "a flood": Situation(_calls("scraper", connections=60), "scraper sends"),
    "a slow database": Situation(lambda served: served.stage(orders=0.4, reports=0.6), "slow inside"),
    "every answer is a 500": Situation(lambda served: served.stage(status=500), "5xx"),
    "everything hangs": Situation(lambda served: served.stage(orders=1e6, reports=1e6), "hang"),
    "a rush": Situation(_calls(*(f"shop-{number}" for number in range(60)), pause_s=0.05), "wait for about", slots=2),
    "twice as many requests": Situation(Site.everyday, "All is well"),
    "two floods": Situation(_calls("importer", "scraper", connections=60), "importer and scraper"),
    "one slow route": Situation(lambda served: served.stage(reports=0.8), "GET /reports takes"),
    "every key is refused": Situation(lambda served: served.stage(status=401), "are 401"),
    "a quota is used up": Situation(_calls("acme", connections=3), "acme has used up"),
    "no requests arrive": Situation(Site.hush, "No requests come"),
}


def main(argv: Sequence[str] | None = None) -> int:
    """The command line; returns 0 when the page was right and steady in all."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--seconds", type=int, default=120)
    seconds = parser.parse_args(argv).seconds
    names, right = list(SITUATIONS), 0
    for first in range(0, len(names), _AT_ONCE):
        for name, said in _watch(names[first : first + _AT_ONCE], seconds).items():
            pattern, later = SITUATIONS[name].says, said[_LOOKS_S[-1] - 1 :]
            wrong = {one for one in (said[_LOOKS_S[1] - 1], *later) if pattern not in one}
            wrong |= {
                one for one in said[_LOOKS_S[0] - 1 : _LOOKS_S[0]] if pattern not in one and "not known" not in one
            }
            changes = sum(one != other for one, other in pairwise(later))
            right += not wrong and changes <= len(later) / 60
            print(f"{name}: {changes} changes; at 5 s: {said[4]}; at the end: {said[-1]}; wrong: {wrong or None}")
    print("RESULT " + json.dumps({"ok": right == len(names), "right": right, "of": len(names)}), flush=True)
    return 0 if right == len(names) else 1


def _watch(names: Sequence[str], seconds: int) -> dict[str, list[str]]:
    with ExitStack() as stack:
        sites = {name: stack.enter_context(site(unused_port(), SLOTS=str(SITUATIONS[name].slots))) for name in names}
        for served in sites.values():
            served.everyday()
        time.sleep(_BEFORE_S)
        for name, served in sites.items():
            SITUATIONS[name].begin(served)
        said: dict[str, list[str]] = {name: [] for name in names}
        begun = time.monotonic()
        for second in range(1, seconds + 1):
            time.sleep(max(0.0, begun + second - time.monotonic()))
            for name, served in sites.items():
                said[name].append(_sentence(served))
    return said


def _sentence(served: Site) -> str:
    with urllib.request.urlopen(served.page, timeout=10) as answer:
        first = answer.read().decode().partition("<h1>")[2].partition("</h1>")[0]
    return html.unescape(re.sub(r"<[^>]+>", "", first))


if __name__ == "__main__":
    sys.exit(main())
