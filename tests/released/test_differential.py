"""Concurrent requests get the same statuses, quota headers and counts as in 0.4.0, also while periods end.

``trace_script.py`` plays the same seeded scripts on both versions. The scripts avoid these intended differences, each
where a comment says so:

- A valid key is not locked out by other requests from its address.
- Whether a handler names customers is learned for each method and path, also on a configured route.
- ``credit`` refunds nothing to a period without usage.
- A route with a quota counts a request for its address if the app names nobody.
- Django on ASGI releases the slot of an abandoned stream at once, and not through the garbage collector.
- ``reserve`` holds long requests back. It is turned off where a scenario has a fixed number of slots.
"""

from __future__ import annotations

import re
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from itertools import zip_longest
from pathlib import Path
from typing import Final

import pytest

from tests.released.programs import TODAY
from testsupport.releases import run, source_of

RELEASE: Final = "0ba4179"
# The frameworks share most of their path with the plain middleware, so their quick scripts are shorter.
QUICK_REQUESTS: Final = {"asgi": 80, "wsgi": 80, "starlette": 30, "flask": 30, "django-wsgi": 30, "django-asgi": 20}

pytestmark = pytest.mark.slow
each_app = pytest.mark.parametrize("app", QUICK_REQUESTS)


def trace_of(source: Path, *arguments: str) -> list[str]:
    return run(source, "-m", "tests.released.trace_script", *arguments).splitlines()


@cache
def traces(*arguments: str) -> tuple[list[str], list[str]]:
    """Return the trace of the release, and today's."""
    with ThreadPoolExecutor() as pool:
        released = pool.submit(trace_of, source_of(RELEASE), *arguments)
        todays = pool.submit(trace_of, TODAY, *arguments)
    return released.result(), todays.result()


def quick_traces(app: str) -> tuple[list[str], list[str]]:
    return traces(app, "--requests", str(QUICK_REQUESTS[app]))


def assert_same(released: list[str], todays: list[str]) -> None:
    """Fail at the first line that differs, with the script's arguments and the story of that line's request."""
    script: list[str] = []
    for expected, actual in zip_longest(released, todays, fillvalue="(no more lines)"):
        if expected.startswith("== "):
            script = []
        script.append(expected)
        assert expected == actual, story_of(script)


def story_of(script: list[str]) -> str:
    subject = script[-1].split()[0]
    own_lines = [line for line in script[1:] if line.startswith(f"{subject} ")]
    command = f"python -m tests.released.trace_script {script[0].removeprefix('== ')}"
    return "\n".join([f"line {len(script)} of `{command}` differs. In 0.4.0:", *own_lines[-10:]])


@each_app
def test_concurrent_requests_get_the_statuses_headers_and_counts_of_the_release(app: str) -> None:
    assert_same(*quick_traces(app))


@pytest.mark.extended
@each_app
def test_longer_scripts_with_more_seeds_also_match_the_release(app: str) -> None:
    assert_same(*traces(app, "--requests", "200", "--seeds", "1", "2", "3"))


@each_app
def test_the_scripts_have_rejections_overlaps_and_periods_that_end_in_mid_request(app: str) -> None:
    _, todays = quick_traces(app)
    trace = "\n".join(todays)
    events = (
        r"gets 200 \| ratelimit: .* \| ratelimit-policy: ",
        r"gets 200 .* x-ratelimit-remaining: ",
        r"gets 429 .*;r=0;.* retry-after: ",
        r"arrives beside 4",
        r"#\d+ waits",
        r"a minute ends while [1-9] run",
        r"a day ends while [1-9] run",
        r"calls take_quota",
        r"gets \d requests back",
        r"ends with HandlerError",
        r"anna has used [1-9]",
    )
    assert [] == [event for event in events if not re.search(event, trace)]
    assert "the limiter fails" not in trace


def test_control_a_quota_that_is_larger_by_one_fails_at_a_named_request() -> None:
    arguments = ("asgi", "--scenario", "small quota", "--requests", "20")
    released = trace_of(source_of(RELEASE), *arguments)
    larger = trace_of(TODAY, *arguments, "--quota", "7/day")

    with pytest.raises(AssertionError, match=r"(?s)small quota.* differs.*#\d+ arrives"):
        assert_same(released, larger)
