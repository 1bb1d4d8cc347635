"""Examples of ``line.lua`` on a real server: its arguments, order, spare slots, reserve, bounds and cost."""

from collections import Counter
from dataclasses import replace
from itertools import product

import msgspec
import pytest
import redis

from ezthrottle_provider.scheduling.protection.reserves import reserve
from ezthrottle_provider.sharing.scripts import LINE, source_of
from testsupport.sharing.script_replay import NAMES

from .line_calls import TTL_MS, Calls, entry, path_of, turns_of
from .line_model import FREEZE_MS, NODE_TTL_MS, check_order, check_sums

ALONE_MS = round(reserve.ALONE_S * 1000)
LOAD_MEMORY_MS = round(reserve.LOAD_MEMORY_S * 1000)


@pytest.fixture
def client(server):
    with redis.Redis.from_url(server.url, protocol=2, decode_responses=True) as connected:
        yield connected


# -- arguments


def assert_is_refused(client, what, alter):
    """``alter`` changes the keys and the arguments of a valid call with two reports."""
    calls = Calls(client, 4, has_reserve=True)
    calls.send("p", entry("a", 9))
    message = calls.message("p", entry("tier/b", 1))
    message = replace(message, reports=message.reports * 2)
    keys, arguments = message.keys(NAMES), message.arguments(NAMES)
    alter(keys, arguments)

    before = {key: client.dump(key) for key in client.scan_iter()}
    with pytest.raises(redis.ResponseError, match=f"^line: invalid {what}$"):
        client.eval(LINE.source, len(keys), *keys, *arguments)
    assert before == {key: client.dump(key) for key in client.scan_iter()}


@pytest.mark.parametrize(
    ("at", "what", "values"),
    [
        (0, "process", ["", "p" * 129]),
        (1, "number", ["", "0", "-1", "1.5", "1e3", str(2**53 + 2)]),
        (2, "ttl_ms", ["0", "60001", "nan"]),
        (3, "wake_prefix", ["", "w" * 513]),
        (4, "history", ["-1", "x"]),
        (5, "history", ["-1", ""]),
        (7, "report 2", ["", "{", "{}", "[]", "3", "null"]),
    ],
)
def test_an_invalid_argument_changes_nothing(client, at, what, values):
    for value in values:
        assert_is_refused(client, what, lambda _, arguments, value=value: arguments.__setitem__(at, value))


def test_a_wrong_number_of_keys_or_arguments_changes_nothing(client):
    assert_is_refused(client, "number of keys", lambda keys, _: keys.pop())
    assert_is_refused(client, "number of arguments", lambda _, arguments: arguments.__delitem__(slice(5, None)))
    assert_is_refused(client, "number of arguments", lambda _, arguments: arguments.extend(["{}"] * 999))


MISSING = object()
NO_AMOUNTS = [MISSING, None, -1, 1e18, "1", [1], True]
NO_COUNTS = [*NO_AMOUNTS, 0.5]
INVALID_IN_REPORT = {
    "name": [MISSING, None, "", 1, ["t/a"]],
    "entries": [MISSING, None, 1, [1], [None], [{}]],
    **dict.fromkeys(["amount", "kept", "wish", "long"], NO_COUNTS),
    **dict.fromkeys(["longest_ms", "used_s"], NO_AMOUNTS),
}
INVALID_IN_ENTRY = {
    "path": [MISSING, "", path_of("a"), "g" * 24, path_of("a/b") + "0"],
    "weights": [MISSING, [], [1], [1, 0], [1, -1], [1, None], [1, "1"], "ab"],
    "waiting": [MISSING, [], [1], [1, 1, 1], [1, -1], [1, None], [1, 0.5], ["1", 1], "11"],
    "key": [MISSING, None, "key", 1],
    "running": NO_COUNTS,
    **dict.fromkeys(["pending", "charged", "used_s", "last_s", "cost"], NO_AMOUNTS),
}


def assert_report_is_refused(client, alter):
    def alter_last_report(_, arguments):
        report = msgspec.json.decode(arguments[-1])
        alter(report)
        arguments[-1] = msgspec.json.encode(report)

    assert_is_refused(client, "report 2", alter_last_report)


def set_field(fields, name, value):
    del fields[name]
    if value is not MISSING:
        fields[name] = value


@pytest.mark.parametrize("name", INVALID_IN_REPORT)
def test_an_invalid_field_of_a_report_changes_nothing(client, name):
    for value in INVALID_IN_REPORT[name]:
        assert_report_is_refused(client, lambda report, value=value: set_field(report, name, value))


@pytest.mark.parametrize("name", INVALID_IN_ENTRY)
def test_an_invalid_field_of_an_entry_changes_nothing(client, name):
    for value in INVALID_IN_ENTRY[name]:
        assert_report_is_refused(client, lambda report, value=value: set_field(report["entries"][0], name, value))


def test_a_report_that_names_a_customer_twice_changes_nothing(client):
    assert_report_is_refused(client, lambda report: report["entries"].extend(report["entries"]))


@pytest.mark.parametrize(("weight", "cost"), [(1e-12, 1e9), (1e-300, 1.0), (1e12, 1e-9), (1e300, 1.0)])
def test_extreme_weights_and_costs_stop_nobody(client, weight, cost):
    calls = Calls(client, 1)
    for _ in range(3):
        assert 1 == turns_of(calls.send("p", entry("extreme", 2, weights=(weight,), cost=cost, charged=cost)))
    served = Counter()
    last = None
    for _ in range(20):
        entries = [entry(name, 2, charged=float(name == last)) for name in "ab"]
        last = "a" if turns_of(calls.send("p", *entries), "a") else "b"
        served[last] += 1
    assert {"a": 10, "b": 10} == served


def test_the_limits_of_one_message_are_apart(client):
    calls = Calls(client, 2)
    message = calls.message("p", entry("a", 9))
    other = msgspec.structs.replace(message.reports[0], name="c/a", amount=5)
    reply = calls.deliver(replace(message, reports=(*message.reports, other)))
    assert [2, 5] == [turns_of(grant) for grant in reply.grants]


# -- the order


def serve(calls, customers, requests):
    """Serve (process, customer, weights, cost), which always wait, with one slot. Return the turns of each."""
    served = Counter()
    waiting = {process: entry(name, 5, weights=weights, cost=cost) for process, name, weights, cost in customers}
    calls.send("first", entry("first", running=1))
    for process, one in waiting.items():
        calls.send(process, one)
    calls.send("first")
    for _ in range(requests):
        [process] = calls.woken or [process]
        one = waiting[process]
        if calls.woken:
            assert 1 == turns_of(calls.send(process, one))
        served[process] += 1
        calls.send(process, msgspec.structs.replace(one, charged=one.cost))
    return served


@pytest.mark.parametrize(
    ("customers", "turns"),
    [
        ([("p", "a", (1,), 1), ("q", "b", (3,), 1)], [15, 45]),
        ([("p", "a", (1,), 1), ("q", "b", (1,), 5)], [50, 10]),
        ([("p", "a", (1,), 1), ("q", "b", (1,), 1), ("r", "b", (1,), 1), ("s", "b", (1,), 1)], [30, 10, 10, 10]),
        ([("p", "a", (1,), 1), ("q", "tier/b", (2, 1), 1), ("r", "tier/c", (2, 3), 1)], [20, 10, 30]),
    ],
    ids=["weights", "costs", "in three processes", "a group"],
)
def test_waiting_customers_are_served_by_their_weights_wherever_they_wait(client, customers, turns):
    served = serve(Calls(client, 1), customers, 60)
    assert pytest.approx(turns, abs=2) == [served[process] for process, *_ in customers]


# -- limits and losses


def test_the_lowest_limit_applies_until_its_process_has_gone(client):
    calls = Calls(client, 8)
    calls.send("low", entry("a", running=1), amount=3)
    assert 2 == turns_of(calls.send("high", entry("b", 9)))
    calls.now_ms -= 3_600_000
    for _ in range(2 * TTL_MS // 500 + 1):
        grant = calls.send("high", entry("b", 9))
        calls.now_ms += 500
    assert 8 == turns_of(grant)


def test_an_offer_is_withdrawn_if_an_expired_process_returns_with_its_requests(client):
    calls = Calls(client, 2)
    calls.send("frozen", entry("a", running=2))
    calls.now_ms += TTL_MS - 1
    calls.send("waiting", entry("b", 2))
    calls.now_ms += 1
    calls.send("other")
    assert ["waiting"] == calls.woken
    calls.send("frozen", entry("a", running=2))
    assert 0 == turns_of(calls.send("waiting", entry("b", 2)))


def test_an_offer_is_withdrawn_if_its_process_runs_more_requests_than_were_counted(client):
    calls = Calls(client, 1)
    calls.send("other", entry("a", running=1))
    calls.send("p", entry("b", 2))
    calls.send("other")
    assert ["p"] == calls.woken
    assert 0 == turns_of(calls.send("p", entry("b", 1, running=1)))


def test_nothing_is_granted_for_a_while_after_a_flush(client):
    calls = Calls(client, 4)
    reply = calls.deliver(calls.message("p", entry("a", running=1)))
    client.flushall()
    for passed_ms, turns in ((1, 0), (FREEZE_MS - 1, 0), (1, 3)):
        calls.now_ms += passed_ms
        reply = calls.deliver(calls.message("p", entry("a", 9, running=1), history=(reply.epoch, reply.calls)))
        assert turns == turns_of(reply.grants[0])


# -- spare slots


def test_spare_slots_leave_one_free_for_a_newcomer(client):
    calls = Calls(client, 8)
    assert [5, 2, 0] == [calls.send(process, wish=5).spare for process in "pqr"]
    assert (1, []) == (turns_of(calls.send("r", entry("a", 1))), calls.woken)


def test_the_first_request_that_has_to_wait_recalls_the_spare_slots_once(client):
    calls = Calls(client, 8)
    calls.send("busy", entry("a", running=1))
    for process in "pq":
        calls.send(process, wish=3)
    assert (1, ["p", "q"]) == (turns_of(calls.send("r", entry("b", 4))), calls.woken)
    assert (0, []) == (turns_of(calls.send("r", entry("b", 3, running=1))), calls.woken)

    grant = calls.send("p", kept=3, wish=3)
    assert (0, 0, []) == (grant.keep, grant.spare, calls.woken)
    calls.send("p", wish=3)
    assert ["r"] == calls.woken
    assert 3 == turns_of(calls.send("r", entry("b", 3, running=1)))


def test_spare_slots_leave_the_reserve_free(client):
    calls = with_rivals(client, 20)
    assert 20 - 5 - 1 == calls.send("p", wish=20).spare


# -- the reserve


def with_rivals(client, amount):
    """Return a line that has just seen two customers."""
    calls = Calls(client, amount, has_reserve=True)
    calls.send("earlier", entry("one", running=1), entry("other", running=1))
    calls.send("earlier")
    return calls


def pass_time(calls, ms, process="clock", *entries):
    """Let time pass, with calls that keep a process and the keys from expiring."""
    for _ in range(ms // 1000):
        calls.now_ms += 1000
        calls.send(process, *entries)


def test_the_numbers_of_the_reserve_are_those_of_one_process(client):
    sizes = [*range(reserve.MIN_PLACES, 70), 100, 250, 1_000, 10_000]
    loads = [0.0, 0.01, 0.3, 0.9, 1.7, 3.1, 7.9, 20.2, 333.3]
    cases = list(product(sizes, loads, [0, LOAD_MEMORY_MS - 1, LOAD_MEMORY_MS]))
    compute = """
        local results = {}
        for at, case in ipairs(cjson.decode(ARGV[1])) do
          local line = {amount = case[1], now = case[3], root = {began = 0}}
          results[at] = {reserve_for(line, case[2]), math.max(1, places_for(line, case[2], QUICK_SAFETY))}
        end
        return results"""
    expected = [
        [reserve.reserve_for(load, size, measured_s=ms / 1000, is_stuck=False), reserve.places_for(load, size)]
        for size, load, ms in cases
    ]
    assert expected == client.eval(source_of("line_reserve") + compute, 0, msgspec.json.encode(cases))


@pytest.mark.parametrize("size", [4, 5, 8, 12, 33, 100])
@pytest.mark.parametrize("load", [0.0, 0.7, 6.0])
@pytest.mark.parametrize("measured_s", [0, 10])
def test_heavy_customers_leave_the_reserve_and_together_the_headroom(client, size, load, measured_s):
    calls = with_rivals(client, size)
    pass_time(calls, measured_s * 1000)
    calls.send("light", used_s=load * reserve.LOAD_MEMORY_S)
    kept = reserve.reserve_for(load, size, measured_s=measured_s, is_stuck=False)
    assert size - kept == turns_of(calls.send("p", entry("a", long=size)))
    assert size - reserve.places_for(load, size) == turns_of(calls.send("p", entry("a", quick=size)))
    together = turns_of(calls.send("p", *(entry(name, long=size, running=1) for name in "ab"), long=2))
    assert size - reserve.headroom_of(kept, size) == 2 + together


def test_a_customer_that_has_been_alone_for_a_minute_gets_every_slot(client):
    calls = with_rivals(client, 8)
    grant = calls.send("p", entry("a", long=9))
    assert (6, True, True) == (turns_of(grant), grant.has_rivals, grant.is_reserving)
    pass_time(calls, ALONE_MS - 1000, "p", entry("a", running=6))
    assert 1 == turns_of(calls.send("p", entry("a", long=9, running=6), long=6))
    calls.now_ms += 1000
    grant = calls.send("p", entry("a", long=9, running=6), long=6)
    assert (2, False, False) == (turns_of(grant), grant.has_rivals, grant.is_reserving)


def test_a_customer_that_gets_its_name_is_no_second_customer(client):
    calls = Calls(client, 8, has_reserve=True)
    calls.send("p", entry("unverified/address/key", running=1, key="0a", is_credential=True))
    assert 8 == turns_of(calls.send("p", entry("a", long=9, key="0a")))


def test_only_a_customer_that_holds_nothing_in_any_process_may_use_the_reserve(client):
    calls = with_rivals(client, 12)
    calls.send("p", entry("heavy", running=9), long=9)
    assert 0 == turns_of(calls.send("q", entry("heavy", long=3)))
    assert 1 == turns_of(calls.send("r", entry("light", long=3)))
    assert 0 == turns_of(calls.send("s", entry("light", long=3)))


def test_the_slots_of_a_key_count_under_any_name(client):
    calls = with_rivals(client, 12)
    calls.send("p", entry("unverified/address/key", running=9, key="0a", is_credential=True), long=9)
    assert 0 == turns_of(calls.send("q", entry("named", long=1, key="0a")))
    assert 1 == turns_of(calls.send("r", entry("light", long=1, key="0b")))


@pytest.mark.parametrize(("is_alone", "turns"), [(False, 0), (True, 1)])
def test_a_group_counts_as_one_customer_unless_it_is_alone(client, is_alone, turns):
    calls = Calls(client, 12, has_reserve=True) if is_alone else with_rivals(client, 12)
    calls.send("p", entry("tier/heavy", running=9), long=9)
    assert turns == turns_of(calls.send("q", entry("tier/light", long=3)))


def test_one_credential_leaves_a_slot_to_the_others_of_its_address(client):
    calls = with_rivals(client, 12)
    assert 8 == turns_of(calls.send("p", entry("unverified/address/heavy", long=12, is_credential=True)))
    invented = [entry(f"unverified/address/{number}", long=1, is_credential=True) for number in range(3)]
    assert 1 == turns_of(calls.send("q", *invented))


@pytest.mark.parametrize(
    ("durations_s", "longest_ms", "turns"),
    [((2.0, 2.0), 1_000, 0), ((0.1, 2.0), 1_000, 1), ((2.0, 2.0), 9_000, 1)],
    ids=["slow twice", "slow once", "beside much longer ones"],
)
def test_a_customer_that_is_known_to_be_slow_leaves_the_reserve(client, durations_s, longest_ms, turns):
    calls = with_rivals(client, 12)
    calls.send("q", entry("quick", used_s=0.01, last_s=0.01))
    for seconds in durations_s:
        calls.send("q", entry("slow", used_s=seconds, last_s=seconds))
    calls.send("p", entry("heavy", running=9), long=9, longest_ms=longest_ms)
    assert turns == turns_of(calls.send("q", entry("slow", long=1)))


def test_a_customer_may_have_taken_the_spare_slots_of_another_process(client):
    calls = with_rivals(client, 12)
    assert 8 == calls.send("p", wish=12).spare
    assert (1, ["p"]) == (turns_of(calls.send("q", entry("heavy", long=12))), calls.woken)


@pytest.mark.parametrize(("group", "heavy"), [("", 3), ("", 20), ("", 50), ("tier/", 3), ("tier/", 5), ("tier/", 20)])
def test_customers_that_the_reserve_holds_back_do_not_hide_one_that_may_start(client, group, heavy):
    calls = Calls(client, 60, has_reserve=True)
    running = 57 // heavy
    held_back = [entry(f"{group}heavy-{number}", long=1, running=running) for number in range(heavy)]
    calls.send("full", entry(f"{group}full", running=57 - running * heavy), long=57 - running * heavy)
    calls.send("p", *(msgspec.structs.replace(one, waiting=[0, 0]) for one in held_back), long=running * heavy)
    assert 0 == turns_of(calls.send("p", *held_back, long=running * heavy))
    for _ in range(30):
        assert 1 == turns_of(calls.send("q", entry(f"{group}light", long=1, charged=1.0)))


# -- bounds


@pytest.mark.slow
def test_more_than_a_thousand_processes_get_their_slots_and_leave_nothing_when_they_die(client):
    calls = Calls(client, 3_000)
    assert {2} == {turns_of(calls.send(f"p{number}", entry(f"c{number % 10}", 2))) for number in range(1_100)}
    stored = calls.stored()
    check_sums(stored)
    assert stored.size < 3 * 1_100 + 30

    calls.now_ms += TTL_MS
    for _ in range(11):
        grant = calls.send("last", entry("c0", running=1))
    assert 1 == grant.workers
    pass_time(calls, 2 * NODE_TTL_MS)
    stored = calls.stored()
    assert ([""], {}, [], ["=3000"]) == (list(stored.nodes), stored.workers, stored.order, list(stored.rows))


def test_more_free_slots_than_one_call_grants_are_left_to_the_next(client):
    calls = Calls(client, 300)
    assert 200 == turns_of(calls.send("p", entry("a", 300)))
    assert 100 == turns_of(calls.send("p", entry("a", 100, running=200)))


def test_what_is_stored_does_not_grow_with_the_requests(client):
    calls = Calls(client, 4)
    sizes = set()
    for waiting in (10, 1_000_000) * 20:
        calls.now_ms += 400
        calls.send("p", entry("a", waiting, charged=1.0))
        sizes.add(calls.stored().size)
    assert 1 == len(sizes)


@pytest.mark.slow
def test_short_lived_customers_are_forgotten_as_fast_as_they_come(client):
    """Each report has as many new customers as a process names, each with an address and a key of its own."""
    calls = Calls(client, 100, has_reserve=True)
    sizes = []
    for call in range(80):
        calls.now_ms += 500
        names = [f"unverified/{call}-{number}/key" for number in range(48)]
        calls.send("p", *(entry(name, running=1, key=path_of(name)) for name in names))
        if call % 20 == 19:
            sizes.append(calls.stored().size)
    assert max(sizes) < 2 * 2 * 48 * (NODE_TTL_MS // 500 + 3), "two nodes for each, in the records and in the order"
    check_sums(calls.stored())
    check_order(calls.stored())


def test_all_keys_expire(client):
    calls = Calls(client, 2)
    message = calls.message("p", entry("a", 3))
    keys = message.keys(NAMES)
    client.eval(LINE.source, len(keys), *keys, *message.arguments(NAMES))
    assert [True] * 4 == [client.pttl(key) > TTL_MS for key in client.scan_iter()]


# -- the cost of a call


def commands_for_a_freed_slot(client, processes, customers, *, has_reserve):
    """Return the commands of a call that frees a slot for another process, while all those customers wait."""
    calls = Calls(client, 8, has_reserve=has_reserve)
    calls.send("holder", entry("holder", running=8))
    for process in range(processes):
        calls.send(f"p{process}", *(entry(f"c{process}-{number}", 2) for number in range(customers)))

    client.config_resetstat()
    calls.send("holder", entry("holder", running=7, charged=1.0))
    assert 1 == len(calls.woken)
    counts = {name.removeprefix("cmdstat_"): one["calls"] for name, one in client.info("commandstats").items()}
    assert not {"hgetall", "hkeys", "hvals", "hscan", "zscan"} & set(counts), "these grow with their key"
    return counts


@pytest.mark.parametrize("has_reserve", [False, True])
@pytest.mark.parametrize(("processes", "customers"), [(2, 40), pytest.param(500, 2, marks=pytest.mark.slow)])
def test_a_call_needs_no_more_commands_beside_many_processes_and_customers(client, processes, customers, has_reserve):
    few = commands_for_a_freed_slot(client, 2, 2, has_reserve=has_reserve)
    assert few == commands_for_a_freed_slot(client, processes, customers, has_reserve=has_reserve)
    assert sum(few.values()) < 50


# -- the flooders' window


def test_a_request_in_the_window_takes_its_width_and_one_that_does_not_fit_waits(client):
    calls = Calls(client, 250)
    grant = calls.send("p", entry("a", 9, width=60), is_window=True)
    assert (4, 240) == (turns_of(grant), grant.running)
    assert 0 == turns_of(calls.send("q", entry("b", 9, width=60), is_window=True))

    calls.send("p", entry("a", 5, width=60, running=180), is_window=True)
    assert (["q"], 240) == (calls.woken, calls.stored().slots)
    assert 1 == turns_of(calls.send("q", entry("b", 9, width=60), is_window=True))


def test_the_window_has_its_latest_size_and_no_rows(client):
    calls = Calls(client, 200)
    assert 2 == turns_of(calls.send("p", entry("a", 9, width=100), is_window=True))
    assert 500 == calls.send("p", entry("a", 7, width=100, running=200), amount=500, is_window=True).running
    assert 0 == turns_of(calls.send("q", entry("a", 9, width=100), amount=500, is_window=True))

    # A process without a waiting request has no size to tell.
    calls.amount = 0
    calls.send("p", entry("a", running=400), is_window=True)
    assert (["q"], {}) == (calls.woken, calls.stored().rows)


def test_an_offer_in_the_window_stays_if_that_shrinks_meanwhile(client):
    calls = Calls(client, 100)
    calls.send("p", entry("a", running=100), is_window=True)
    calls.send("q", entry("a", 1, width=100), is_window=True)
    calls.send("p", entry("a", running=100), amount=200, is_window=True)
    calls.send("p", entry("a", running=100), amount=190, is_window=True)
    assert 1 == turns_of(calls.send("q", entry("a", 1, width=100), amount=190, is_window=True))
