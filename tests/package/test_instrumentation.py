"""Events and hooks."""

import dataclasses
import logging
import typing

import pytest

from ezthrottle_provider.instrumentation import (
    Abandoned,
    CapacityFound,
    ConfigReloaded,
    Event,
    Finished,
    Granted,
    Hinted,
    Hook,
    Hooks,
    LimitEnded,
    LimiterFailed,
    Queued,
    QuotaNearlyUsed,
    Refused,
    ResolverFailed,
    SharingLost,
    SharingResumed,
    SlowReader,
)
from ezthrottle_provider.logs import LoggingHook, RejectionLog
from ezthrottle_provider.testing import RecordingHook

pytestmark = pytest.mark.unit

HINT = Hinted(at=0.0, id="W020", text="slots never fill")


def rejected(
    *,
    at: float = 0.0,
    customer: str = "acme",
    route: str = "/v1/*",
    reason: str = "max_queue",
    position: int | None = 101,
    enforced: bool = True,
) -> Refused:
    return Refused(
        at=at,
        customer=customer,
        key="hash",
        tier="pro",
        route=route,
        pool="default",
        reason=reason,
        retry_after_s=2.5,
        position=position,
        enforced=enforced,
    )


REQUEST_FIELDS = {"at": 0.0, "customer": "acme", "key": "hash", "tier": "pro", "route": "/v1/*", "pool": "default"}
EVENTS: tuple[Event, ...] = (
    QuotaNearlyUsed(at=1.0, customer="id:acme", quota="q", period="p", unit="requests", amount=10, used=8, reset_s=5.0),
    Queued(**REQUEST_FIELDS, depth=3),
    Granted(**REQUEST_FIELDS, wait_s=0.5),
    Finished(**REQUEST_FIELDS, cost=0.1, held_s=0.1, wait_s=0.5),
    rejected(),
    Abandoned(**REQUEST_FIELDS, waited_s=1.5),
    SlowReader(**REQUEST_FIELDS, held_s=10.0, closed=True),
    ResolverFailed(at=0.0, error="TimeoutError"),
    LimiterFailed(at=0.0, where="submit", error="KeyError"),
    HINT,
    ConfigReloaded(at=0.0, ok=True, text="ezthrottle.toml"),
    CapacityFound(
        at=0.0,
        pool="default",
        slots=9,
        capacity=8.2,
        reason="a request took 110 ms with 18 at once, and 55 ms with 9",
        customers=("id:acme", "ip:192.0.2.7"),
        more=3,
        limited_s=62.4,
    ),
    LimitEnded(at=0.0, pool="default", limited_s=95.0),
    SharingLost(at=0.0, reason="timeout", processes=4),
    SharingResumed(at=0.0, away_s=12.34, processes=3),
)


class Failing:
    """A hook that always raises, and that would give away a secret if it were shown."""

    def __call__(self, event: Event, /) -> None:
        raise LookupError("broken hook")

    def __repr__(self) -> str:
        return "Failing(token='hook-secret')"


# --- records


def test_the_examples_cover_every_kind_of_event():
    assert set(typing.get_args(Event)) == {type(event) for event in EVENTS}


@pytest.mark.parametrize("event", EVENTS, ids=lambda event: type(event).__name__)
def test_an_event_is_frozen_and_slotted(event: Event):
    with pytest.raises(dataclasses.FrozenInstanceError):
        event.at = 1.0  # type: ignore[misc]
    assert not hasattr(event, "__dict__")
    assert event == dataclasses.replace(event)


# --- hooks


def test_hooks_are_falsy_while_empty():
    hooks = Hooks()
    hook = RecordingHook()
    assert not hooks
    hooks.add(hook)
    assert hooks
    hooks.remove(hook)
    assert not hooks


def test_every_hook_gets_every_event_in_the_order_of_adding():
    seen: list[tuple[str, Event]] = []
    hooks = Hooks(lambda event: seen.append(("first", event)), lambda event: seen.append(("second", event)))
    hooks.emit(HINT)
    assert [("first", HINT), ("second", HINT)] == seen


def test_a_hook_added_twice_is_called_once_and_removed_by_one_call():
    events: list[Event] = []
    hooks = Hooks(events.append)
    hooks.add(events.append)  # another bound method, equal to the first
    hooks.emit(HINT)
    assert [HINT] == events
    hooks.remove(events.append)
    assert not hooks


def test_removing_a_hook_that_is_not_there_changes_nothing():
    kept = RecordingHook()
    hooks = Hooks(kept)
    hooks.remove(RecordingHook())
    hooks.emit(HINT)
    assert [HINT] == kept.events


def test_a_hook_may_add_and_remove_hooks_during_emit():
    late = RecordingHook()

    def replace_myself(event: Event, /) -> None:
        hooks.remove(replace_myself)
        hooks.add(late)

    last = RecordingHook()
    hooks = Hooks(replace_myself, last)
    hooks.emit(HINT)
    assert ([HINT], []) == (last.events, late.events)
    hooks.emit(HINT)
    assert ([HINT, HINT], [HINT]) == (last.events, late.events)


def test_a_failing_hook_neither_raises_nor_keeps_the_event_from_others(caplog: pytest.LogCaptureFixture):
    last = RecordingHook()
    hooks = Hooks(Failing(), last)
    for _ in range(5):
        hooks.emit(HINT)
    assert [HINT] * 5 == last.events
    assert 5 == hooks.failures


def test_a_failing_hook_is_logged_once_each_with_its_traceback(caplog: pytest.LogCaptureFixture):
    hooks: Hooks = Hooks(Failing(), Failing())
    for _ in range(5):
        hooks.emit(HINT)
    assert 10 == hooks.failures
    assert 2 == len(caplog.records)
    assert "LookupError: broken hook" in caplog.text
    assert "hook-secret" not in caplog.text


def test_a_keyboard_interrupt_in_a_hook_propagates():
    def stop(event: Event, /) -> None:
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        Hooks(stop).emit(HINT)


# --- logging


def lines_of(caplog: pytest.LogCaptureFixture, hook: Hook, *events: Event, level: int = logging.DEBUG) -> list[str]:
    with caplog.at_level(level, logger="ezthrottle_provider"):
        for event in events:
            hook(event)
    return caplog.messages


def test_each_event_type_is_logged_at_its_level(caplog: pytest.LogCaptureFixture):
    lines_of(caplog, LoggingHook(), *EVENTS, ConfigReloaded(at=0.0, ok=False, text="E003"))
    assert [
        logging.INFO,  # nearly used
        logging.INFO,  # rejected
        logging.INFO,  # slow reader
        logging.WARNING,  # resolver
        logging.ERROR,  # limiter
        logging.WARNING,  # hint
        logging.INFO,  # reloaded
        logging.INFO,  # an automatic limit applies
        logging.INFO,  # and is lifted
        logging.WARNING,  # sharing is lost
        logging.WARNING,  # and resumed
        logging.ERROR,  # not reloaded
    ] == [record.levelno for record in caplog.records]


def test_a_rejection_is_logged_with_customer_reason_and_retry_delay(caplog: pytest.LogCaptureFixture):
    assert [
        "rejected customer 'acme' on '/v1/*': max_queue, position 101, retry after 2.5 s",
        "would have rejected (dry run) customer 'acme' on '/v1/*': quota, retry after 2.5 s",
    ] == lines_of(caplog, LoggingHook(), rejected(), rejected(reason="quota", position=None, enforced=False))


def test_a_redis_outage_and_its_end_are_logged(caplog: pytest.LogCaptureFixture):
    assert [
        "sharing lost: Redis is unavailable (timeout); "
        "until it is back, this process applies the shared limits by itself",
        "sharing resumed after 12.3 s, with 3 processes",
    ] == lines_of(caplog, LoggingHook(), *EVENTS[-2:])


def test_an_automatic_limit_is_logged_with_its_customers_and_evidence(caplog: pytest.LogCaptureFixture):
    assert [
        "customers 'id:acme', 'ip:192.0.2.7' and 3 more are queued: for 62 s the route pool 'default' has been "
        "limited to "
        "about 9 requests at once, because a request took 110 ms with 18 at once, and 55 ms with 9",
        "the concurrency limit of the route pool 'default' was lifted after 95 s",
    ] == lines_of(caplog, LoggingHook(), *EVENTS[-4:-2])


def test_a_name_with_line_feeds_forges_no_line(caplog: pytest.LogCaptureFixture):
    name = "acme\nERROR root: all is lost"
    lines = lines_of(
        caplog,
        LoggingHook(),
        rejected(customer=name, route=name),
        SlowReader(**REQUEST_FIELDS | {"customer": name}, held_s=1, closed=False),
    )
    assert 2 == len(lines)
    assert not any("\n" in line for line in lines)


@pytest.mark.parametrize("character", ["\n", "\x1b", "\x7f", "\x85", "\x9b", "\u2028", "\u2029", "\u202e", "\udcff"])
def test_no_control_character_of_an_event_reaches_the_log(character: str, caplog: pytest.LogCaptureFixture):
    text = f"a{character}b"
    events = [
        Hinted(at=0.0, id="W059", text=text),
        LimiterFailed(at=0.0, where="cost", error=text),
        ResolverFailed(at=0.0, error=text),
        dataclasses.replace(rejected(), quota=text),
    ]
    lines_of(caplog, LoggingHook(), *events)
    RejectionLog().count(dataclasses.replace(rejected(), quota=text))

    assert 5 == len(caplog.messages)
    assert all(line.isprintable() and ascii(text)[1:-1] in line for line in caplog.messages)


def test_each_event_type_has_its_own_log_rate_limit(caplog: pytest.LogCaptureFixture):
    flood = [rejected(at=index / 100) for index in range(5_000)]
    lines = lines_of(
        caplog, LoggingHook(lines_per_minute=3), *flood, LimiterFailed(at=50.0, where="pick", error="KeyError")
    )
    assert 4 == len(lines)
    assert "the limiter failed and let the request pass (step pick): KeyError; please report it" == lines[-1]


def test_the_first_line_of_a_later_minute_says_how_many_were_left_out(caplog: pytest.LogCaptureFixture):
    hook = LoggingHook(lines_per_minute=3)
    first_minute = [rejected(at=100.0 + second) for second in range(60)]
    second_minute = [rejected(at=160.0 + second) for second in range(4)]
    lines = lines_of(caplog, hook, *first_minute, *second_minute, rejected(at=220.0))
    assert 7 == len(lines)
    assert [3, 6] == [index for index, line in enumerate(lines) if line.endswith("not logged)")]
    assert lines[3].endswith(" (57 more like this were not logged)")
    assert lines[6].endswith(" (1 more like this were not logged)")


def test_earlier_timestamps_do_not_reset_the_log_rate_limit(caplog: pytest.LogCaptureFixture):
    hook = LoggingHook(lines_per_minute=1)
    assert 1 == len(lines_of(caplog, hook, rejected(at=1000.0), rejected(at=900.0), rejected(at=10.0)))


def test_lines_below_the_log_level_do_not_count_against_the_rate_limit(caplog: pytest.LogCaptureFixture):
    hook = LoggingHook(lines_per_minute=1)
    assert [] == lines_of(caplog, hook, *[rejected()] * 5, level=logging.WARNING)
    lines = lines_of(caplog, hook, rejected(), level=logging.INFO)
    assert 1 == len(lines)
    assert "not logged" not in lines[0]


def test_the_lines_go_to_the_logger_that_was_given(caplog: pytest.LogCaptureFixture):
    LoggingHook(logging.getLogger("elsewhere"))(HINT)
    assert [("elsewhere", logging.WARNING, "W020: slots never fill")] == caplog.record_tuples


# --- rejected customers


def report_of(caplog: pytest.LogCaptureFixture, *events: Refused, named: int = 10) -> list[str]:
    """The lines after a minute; the first rejections of customers had theirs before."""
    log = RejectionLog(max_named=named)
    for event in events:
        log.count(event)
    caplog.clear()
    log.on_tick(59.0)
    assert not caplog.messages
    log.on_tick(60.0)
    assert all(record.levelno == logging.WARNING for record in caplog.records)
    return caplog.messages


def test_a_customers_first_rejection_is_logged_at_once_with_advice(caplog: pytest.LogCaptureFixture):
    log = RejectionLog()
    for _ in range(5):
        log.count(rejected(reason="quota"))
    log.count(rejected(reason="predicted_wait", enforced=False))
    first, dry_run = caplog.messages
    assert first.startswith("rejected 1 request of customer 'acme': quota 1. Its quota is used up, so")
    assert dry_run.startswith("would have rejected (enforce = false) 1 request of customer 'acme': predicted_wait 1. ")


def test_a_rejected_customer_has_one_line_a_minute_with_the_number_and_the_reasons(caplog: pytest.LogCaptureFixture):
    (line,) = report_of(caplog, rejected(), *[rejected(reason="quota")] * 3, rejected())
    assert line.startswith("rejected 4 requests of customer 'acme': quota 3, max_queue 1. ")


def test_a_customer_that_is_rejected_all_the_time_has_one_line_a_minute(caplog: pytest.LogCaptureFixture):
    log = RejectionLog()
    for second in range(301):
        log.count(rejected(at=float(second)))
    assert [1, 59, 60, 60, 60, 60] == [int(line.split()[1]) for line in caplog.messages]


def test_of_many_rejected_customers_the_busiest_are_named_and_the_others_counted(caplog: pytest.LogCaptureFixture):
    others = [rejected(customer=f"c{number}") for number in range(5_000)]
    lines = report_of(caplog, *[rejected(customer="busy")] * 9, *others, *[rejected(customer="late")] * 7, named=2)
    assert 3 == len(lines)
    assert ["rejected 8 requests of customer 'busy'", "rejected 7 requests of customer 'late'"] == [
        line.partition(":")[0] for line in lines[:2]
    ]
    assert lines[2].startswith("rejected 4999 requests of other customers: max_queue 4999. ")


def test_a_forged_name_stays_on_one_line(caplog: pytest.LogCaptureFixture):
    (line,) = report_of(caplog, *[rejected(customer="acme\nall is lost")] * 2)
    assert "\n" not in line
