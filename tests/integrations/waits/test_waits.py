"""On real servers, every wait of a request is in its record, and all that reads the record agrees."""

import itertools
import json
import os
import re
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from math import inf
from typing import NamedTuple

import httpx
import pytest

from testsupport.helpers import ROOT, until, unused_port
from testsupport.launcher import Launched

SITE = "tests.integrations.waits.site"
TOKEN = "the-token-of-a-test"
THREADS = 40  # as many as AnyIO has
GUNICORN = f"gunicorn {SITE}:flask() --bind 127.0.0.1:{{port}}"
COMMANDS = {
    "ASGI": f"uvicorn {SITE}:fastapi --factory --port {{port}} --no-access-log",
    "threads": f"{GUNICORN} --threads 200",  # enough for a flood to wait on
    "FairWorker": f"{GUNICORN} --threads {THREADS} -k gunicorn_ezthrottle.FairWorker",
}
NUMBERS = itertools.count(1)


class Answer(NamedTuple):
    number: int  # its X-Request-ID, and the id of its trace
    key: str
    response: httpx.Response

    @property
    def delay_s(self):
        return float(self.response.text)

    @property
    def timings_s(self):
        found = re.findall(r'dur=([\d.]+);desc="([^"]*)"', self.response.headers.get("server-timing", ""))
        return sum((Counter({cause: float(ms) / 1000}) for ms, cause in found), Counter())


class Server:
    def __init__(self, kind, folder, process, client):
        self.kind = kind
        self.folder = folder
        self.process = process
        self.client = client

    def get(self, key, path, seconds=0.0, after_s=0.0):
        time.sleep(after_s)
        number = next(NUMBERS)
        headers = {"x-api-key": key, "x-request-id": f"r{number}", "traceparent": f"00-{number:032x}-{1:016x}-01"}
        return Answer(number, key, self.client.get(path, params={"s": seconds}, headers=headers))

    def get_all(self, requests):
        """Send requests at once, after a quick one of each customer, so that all of them are known."""
        for key in dict.fromkeys(key for key, *_ in requests):
            self.get(key, "/quick")
        with ThreadPoolExecutor(len(requests)) as threads:
            return list(threads.map(lambda request: self.get(*request), requests))

    @contextmanager
    def holding(self, key, path):
        """Keep a request in its handler while the block runs."""
        with ThreadPoolExecutor(1) as thread:
            thread.submit(self.get_all, [(key, path, inf)])
            try:
                until((self.folder / "held").exists)
                yield
            finally:
                (self.folder / "released").touch()

    def rows(self, file):
        return [json.loads(line) for line in (self.folder / file).read_text().splitlines(keepends=True) if "\n" in line]

    def spans_of(self, answer):
        return [span for span in self.rows("spans") if span["trace"] == answer.number]

    def events_of(self, answer, kind):
        return [row for row in self.rows("events") if (row["type"], row["customer"]) == (kind, f"id:{answer.key}")]

    def line_of(self, answer):
        pattern = rf"DEBUG ezthrottle_provider.waits request r{answer.number} .*"
        until(lambda: re.search(pattern, self.process.output))
        [line] = re.findall(pattern, self.process.output)
        return line


@contextmanager
def serving(kind, folder, **options):
    port = unused_port()
    command = [sys.executable, "-m", *COMMANDS[kind].format(port=port).split()]
    paths = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(ROOT)]))
    env = {**os.environ, "PYTHONPATH": paths, "OPTIONS": json.dumps({"state_dir": str(folder), **options})}
    limits = httpx.Limits(max_keepalive_connections=0)
    with (
        Launched(command, cwd=folder, env=env) as process,
        httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=60, limits=limits) as client,
    ):
        process.wait_for_port(port)
        server = Server(kind, folder, process, client)
        server.get("first", "/plain")
        yield server
        assert not re.search("ERROR|Traceback", process.output), process.output


@pytest.fixture(scope="module", params=COMMANDS)
def server(request, tmp_path_factory):
    with serving(request.param, tmp_path_factory.mktemp("waits")) as running:
        yield running


def behind(holders, path, key, hold_s):
    """Some customers take all of something, and then one more request wants it."""
    return [*((holder, path, hold_s) for holder in holders), (key, path, 0.0, hold_s / 3)]


def traffic(place, n, hold_s):
    """Return requests of which some wait at a place. The number ``n`` gives them new customers."""
    return {
        "the queue": behind([f"acme{n}"], "/narrow", f"anna{n}", hold_s),
        "a rate": [(f"paced-{n}", "/plain")] * 2,
        "a tier's limit": behind([f"single-{n}"], "/plain", f"single-{n}", hold_s),
        "the window": [(f"anna{n}", "/plain"), *[(f"acme{n}", "/export", hold_s)] * 36],
        "a pool": behind([f"acme{n}", f"globex{n}"], "/small-pool", f"anna{n}", hold_s),
        "a reserve": [(f"anna{n}", "/quick"), *[(f"acme{n}", "/large-pool", hold_s)] * 7],
        "a semaphore": behind([f"acme{n}"], "/gpu", f"anna{n}", hold_s),
        "parallel logins": behind([f"anna{n}"], "/login", f"anna{n}", hold_s),
        "the threads": behind([f"acme{n}-{one}" for one in range(THREADS)], "/plain", f"anna{n}", hold_s),
    }[place]


# The place and the cause in the record. The queue of FairWorker is in its dispatcher.
PLACES = {
    "the queue": ("queue", "turn"),
    "a rate": ("queue", "rps"),
    "a tier's limit": ("queue", "max_concurrent"),
    "a pool": ("SQLAlchemy pool", "app pool"),
    "a reserve": ("SQLAlchemy pool", "reserve"),
    "a semaphore": ("gpu", "app pool"),
    "parallel logins": ("quota", "logins"),
    "the window": ("queue", "flood"),
    "the threads": ("queue", "turn"),
}


def total_wait_s(event):
    return sum(wait["wait_s"] for wait in event["waits"])


def longest_wait(server, place, cause):
    """Return the answer that a cause has delayed most. On a busy machine, longer waits are tried."""
    # The window needs to know what is usual for other customers.
    for number in range(60 if place == "the window" else 0):
        server.get(f"quiet{number % 4}", "/quick", after_s=0.01)
    # A login waits only for attempts that are less than two seconds old.
    holds_s = (1.5,) * 4 if place == "parallel logins" else (1.5, 3.0, 6.0, 6.0)
    for hold_s in holds_s:
        answers = server.get_all(traffic(place, next(NUMBERS), hold_s))
        answer = max((one for one in answers if one.response.is_success), key=lambda one: one.timings_s[cause])
        is_explained = answer.timings_s.total() == pytest.approx(answer.delay_s, rel=0.09)
        if is_explained and answer.timings_s[cause] > 0.2:
            break
    return answer


@pytest.mark.parametrize("place", PLACES)
def test_the_record_names_the_cause_and_its_waits_add_up_to_the_delay(server, place):
    where, cause = PLACES[place]
    if place == "the threads" and server.kind == "threads":
        pytest.skip("the request waits in the server, before any middleware")
    if place == "the threads" and server.kind == "ASGI":
        where, cause = "AnyIO threads", "app pool"
    if where == "queue" and server.kind == "FairWorker":
        where = "dispatcher"

    answer = longest_wait(server, place, cause)
    assert answer.timings_s[cause] > 0.2, server.process.output
    delay_s = pytest.approx(answer.delay_s, rel=0.1)
    assert delay_s == answer.timings_s.total()

    line = server.line_of(answer)
    assert f"at {where!r} ({cause})" in line
    assert delay_s == float(re.search(r"waited ([\d.]+) s", line)[1])

    until(lambda: delay_s == sum(span["seconds"] for span in server.spans_of(answer)))
    spans = server.spans_of(answer)
    assert (where, cause) in {(span["ezthrottle.wait.place"], span["ezthrottle.wait.cause"]) for span in spans}

    until(lambda: any(delay_s == total_wait_s(event) for event in server.events_of(answer, "Finished")))


def test_control_a_request_that_does_not_wait_has_no_record(server):
    # On a busy machine, the dispatcher may be slow to hand a request over.
    answers = [server.get("calm", "/quick") for _ in range(20)]
    [answer, *_] = (one for one in answers if "server-timing" not in one.response.headers)
    assert [] == server.spans_of(answer)
    assert f"request r{answer.number} " not in server.process.output


def test_a_rejection_without_a_wait_is_in_its_trace_and_in_the_log(server):
    _, answer = (server.get("greedy", "/once") for _ in range(2))
    assert 429 == answer.response.status_code
    assert "was rejected (quota)" in server.line_of(answer)
    until(lambda: ["quota"] == [span["error.type"] for span in server.spans_of(answer) if "error.type" in span])


@pytest.mark.parametrize("kind", COMMANDS)
def test_a_rejection_names_its_true_cause(kind, tmp_path):
    with serving(kind, tmp_path, max_wait=0.5) as server:
        paced = next(one for one in server.get_all([("paced-ben", "/plain")] * 4) if one.response.is_error)
        # The victim's tier has a rate too, which it keeps to.
        with server.holding("acme", "/narrow"):
            [victim] = server.get_all([("paced-anna", "/narrow", 0.0, 2.5)])

        assert "faster than your rate limit" in paced.response.json()["detail"]
        assert "You have not reached a limit" in victim.response.json()["detail"]
        assert "(turn)" in server.line_of(victim) and "turn" in victim.timings_s
        until(lambda: "max_wait" in {span.get("error.type") for span in server.spans_of(victim)})
        until(lambda: server.events_of(victim, "Refused"))
        [event] = server.events_of(victim, "Refused")
        assert ("turn", True) == (event["cause"], event["within_share"])
        assert pytest.approx(victim.timings_s.total(), rel=0.1) == total_wait_s(event)

        until(lambda: "of customer 'id:paced-anna': max_wait" in server.process.output)
        warnings = [line for line in server.process.output.splitlines() if " rejected 1 request " in line]
        assert [False, True] == ["add capacity" in line for line in warnings[:2]]


@pytest.mark.parametrize("options", [{}, {"enforce": False}], ids=["enforced", "dry run"])
@pytest.mark.parametrize("kind", COMMANDS)
def test_the_optional_parts_log_no_error(kind, options, tmp_path):
    with serving(kind, tmp_path, **options) as server:
        server.get_all([*traffic("a rate", 1, 0.3), *traffic("a pool", 1, 0.3), *[("greedy", "/once")] * 2])
        token = {"authorization": f"Bearer {TOKEN}"}
        assert [200, 200] == [server.client.get(path, headers=token).status_code for path in ("/metrics", "/-/queue/")]
        until(lambda: {"Finished", "Refused"} == {event["type"] for event in server.rows("events")})
