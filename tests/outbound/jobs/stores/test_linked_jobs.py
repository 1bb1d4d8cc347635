"""Linked jobs in every state and with every event: the store is compared with a model."""

import threading
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

from ezthrottle_provider.outbound.jobs.job import Job, Trigger
from ezthrottle_provider.outbound.jobs.states import FinishedJob, JobOutcome, PendingJob, RetryLater
from ezthrottle_provider.outbound.jobs.stores.sqlite.store import SQLiteStore

State = dict[str, str]
"""By job: "" (not there), "todo", "waits" (for its fallback), or its outcome."""

OUTCOMES = {"ok": JobOutcome(200), "fail": JobOutcome(404), "time": JobOutcome(reason="timed_out")}
MAX_RETRIES = 2


def enabled(state: State, retries: int, *, on_timeout: bool) -> Iterator[tuple[str, str]]:
    """Yield the possible next events, each with its job."""
    if state["job"] == "todo":
        yield from (("job", action) for action in ("ok", "fail", "cancel"))
        if retries < MAX_RETRIES:
            yield "job", "retry"
        if on_timeout and not state["fallback"]:
            yield "job", "is slow"
    elif state["job"] == "waits":
        yield "job", "cancel"
    if state["fallback"] == "todo":
        yield from (("fallback", action) for action in ("ok", "fail", "cancel"))
    if state["limit"] == "todo":
        yield "limit", "time"


def after(state: State, target: str, action: str) -> State:
    """Return the expected states, according to the model."""
    state = dict(state)

    def decide(how: str) -> None:
        state["job"] = how
        state.update({name: "superseded" for name in ("fallback", "limit") if state[name] == "todo"})
        if how == "ok":
            state["success"] = "todo"
        elif how != "cancelled":
            state["failure"] = "todo"

    match target, action:
        case "job", "retry" | "is slow":
            state["fallback"] = state["fallback"] or "todo"
        case "job", "fail":
            state["fallback"] = state["fallback"] or "todo"
            if state["fallback"] == "todo":
                state["job"] = "waits"
            else:
                decide("failed")
        case "job", "ok":
            decide("ok")
        case "job", "cancel":
            decide("cancelled")
        case "fallback", "ok":
            state["fallback"] = "ok"
            decide("ok")
        case "fallback", _:
            state["fallback"] = "failed" if action == "fail" else "cancelled"
            if state["job"] == "waits":
                decide(state["fallback"])
        case _:
            state["limit"] = "timed_out"
            decide("timed_out")
    return state


class WorkflowHarness:
    """A store, and the jobs of one workflow in it by their names."""

    def __init__(self, store: SQLiteStore) -> None:
        self.store = store
        self.jobs: dict[str, PendingJob] = {}
        store.start_worker(lambda queue, pending: self.jobs.__setitem__(name_of(pending), pending), lambda unread: None)

    def begin(self, *, on_timeout: bool) -> None:
        trigger = Trigger(type="on_timeout", timeout_ms=2**40) if on_timeout else None
        job = Job(
            url="http://a.b/job",
            fallback_job=Job(url="http://a.b/fallback", trigger=trigger),
            on_success=Job(url="http://a.b/success"),
            on_failure=Job(url="http://a.b/failure"),
            on_failure_timeout_ms=2**40,
        )
        self.jobs.clear()
        self.store.submit([job])
        self.jobs["job"].sent_at = 1

    def apply(self, target: str, action: str) -> None:
        pending = self.jobs[target]
        if action == "cancel":
            assert self.store.cancel(pending.id)
        elif action == "is slow":
            self.wait(
                partial(self.store.apply_rule, pending.id, lambda rules: rules.fall_back(pending, 0, final=False))
            )
        elif action == "retry":
            self.wait(
                lambda on_done: self.store.reschedule(pending, RetryLater(pending.due, 1, 0, status=500), on_done)
            )
        else:
            self.wait(lambda on_done: self.store.finish([FinishedJob(pending, OUTCOMES[action], 1)], on_done))

    def wait(self, write: Callable[[Callable[..., None]], None]) -> None:
        done = threading.Event()
        write(lambda *_: done.set())
        assert done.wait(10)

    def state(self) -> State:
        return {name: self.state_of(name) for name in ("job", "fallback", "limit", "success", "failure")}

    def state_of(self, name: str) -> str:
        pending = self.jobs.get(name)
        if pending is None:
            return ""
        record = self.store.reader.find(pending.id)
        assert record is not None
        if record.outcome is not None:
            return record.outcome.reason or ("ok" if record.outcome.ok else "failed")
        rows, _ = self.store.read(pending.queue, pending.lane, (), 1_000_000)
        return "todo" if pending.number in {row.number for row in rows} else "waits"


def name_of(pending: PendingJob) -> str:
    return pending.job.url.rpartition("/")[2] or "limit"


@pytest.mark.slow
@pytest.mark.parametrize("on_timeout", [False, True], ids=["on_error", "on_timeout"])
def test_store_matches_the_model_for_every_order_of_events(tmp_path: Path, on_timeout: bool) -> None:
    store = SQLiteStore(tmp_path / "jobs.db")
    harness = WorkflowHarness(store)
    first = {"job": "todo", "fallback": "", "limit": "todo", "success": "", "failure": ""}
    paths: list[tuple[tuple[tuple[str, str], ...], State]] = [((), first)]
    ended = 0
    while paths:
        events, expected = paths.pop()
        harness.begin(on_timeout=on_timeout)
        for target, action in events:
            harness.apply(target, action)
        assert harness.state() == expected, events
        more = list(enabled(expected, events.count(("job", "retry")), on_timeout=on_timeout))
        paths += [((*events, event), after(expected, *event)) for event in more]
        ended += not more
        for pending in tuple(harness.jobs.values()):
            store.cancel(pending.id)
    assert ended > 20
    assert store.pending_count == 0
    store.close()
