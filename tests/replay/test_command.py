"""``ezthrottle replay``: its options, its output, and its accuracy in simulated scenarios."""

import gzip
import json
import os
import re
import subprocess
import sys
from collections import deque
from dataclasses import replace
from heapq import heappop, heappush
from pathlib import Path
from random import Random

import pytest
from click.testing import CliRunner

from ezthrottle_provider.cli import main
from ezthrottle_provider.replay import prediction
from ezthrottle_provider.replay.log_reader import ReadOptions, read_logs
from ezthrottle_provider.replay.simulation.model import Outcome, SentRequest, Service
from ezthrottle_provider.replay.simulation.runner import Simulation
from testsupport.replay.scenarios import EPOCH_S, SCENARIOS, Scenario, log_of, replayed

pytestmark = pytest.mark.slow

SMALL = Scenario(capacity=2)
EXAMPLE = Path(__file__).resolve().parents[2] / "examples" / "access.log.gz"


def replay(*arguments):
    result = CliRunner().invoke(main, ["replay", *map(str, arguments)])
    assert result.exception is None or isinstance(result.exception, SystemExit), result.exception
    return result


def document(*arguments):
    return json.loads(replay("--json", *arguments).stdout)


@pytest.fixture(scope="module")
def flood(tmp_path_factory):
    path = tmp_path_factory.mktemp("logs") / "access.log"
    path.write_text("".join(log_of(SMALL, 3)))
    return path


@pytest.mark.parametrize("name", ["one core", pytest.param("barely too much", marks=pytest.mark.extended)])
def test_the_others_p95_is_predicted(name):
    report, error = replayed(SCENARIOS[name], 3)
    assert (SCENARIOS[name].capacity, SCENARIOS[name].is_fifo, ["flood-0"]) == (
        report.capacity,
        report.in_line,
        report.culprits,
    )
    assert error < 0.1


def barging_log(random, slots):
    """Yield the lines of a pool like ``queue.Queue``: one time in five, a flood's next request takes the freed slot."""
    events = [(random.uniform(0.0, 40.0), "shop", None) for _ in range(200 * slots)]  # (time, customer, arrival)
    events = sorted(events + [(15.0 + random.random(), "flood", None) for _ in range(60)])
    waiting = deque()
    running = 0
    while events:
        now, customer, arrived = heappop(events)
        if arrived is None:
            waiting.append((customer, now))
        else:
            running -= 1
            yield f'{customer} "GET /" 200 {now - arrived:.3f} {EPOCH_S + now:.3f}\n'
            if customer == "flood" and now < 25.0:
                if random.random() < 0.2:
                    waiting.rotate(-1)
                    waiting.appendleft((customer, now))
                else:
                    waiting.append((customer, now))
        if waiting and running < slots:
            running += 1
            heappush(events, (now + random.lognormvariate(-3.12, 0.5), *waiting.popleft()))


@pytest.mark.parametrize("slots", [2, 5])
def test_a_pool_with_barging_is_recognised(tmp_path, slots):
    (path := tmp_path / "access.log").write_text("".join(barging_log(Random(slots), slots)))
    report = document(path, "--format", '$remote_user "$request" $status $request_time $msec')
    assert (slots, True, ["flood"]) == (report["capacity"], report["in_line"], report["culprits"])
    assert report["others"]["fair"]["p95_s"] < 0.25 < 1.0 < report["others"]["was"]["p95_s"]


@pytest.mark.parametrize(
    "name",
    [
        pytest.param("a fifth of the speed, and no flood", marks=pytest.mark.extended),
        pytest.param("cores that choke", marks=pytest.mark.extended),
        "clients give up after 3 s",
    ],
)
def test_an_inconclusive_log_gives_no_prediction(name):
    report, _ = replayed(SCENARIOS[name], 3)
    assert ("cannot tell", None, None) == (report.verdict, report.others, report.max_concurrent)
    assert {None} == {row.fair for row in report.customers}


@pytest.mark.extended
def test_control_without_validation_the_fitted_capacity_is_wrong(monkeypatch):
    monkeypatch.setattr(prediction.Replay, "_validate", lambda self: "")
    assert (
        replayed(SCENARIOS["slow clients, without it"], 3)[0].capacity
        > 2 * SCENARIOS["slow clients, without it"].capacity
    )


def test_the_report_names_the_cause_and_a_setting_on_one_screen(flood, caplog):
    result = replay(flood)
    assert 0 == result.exit_code
    assert re.match(r"flood-0 made 6 others wait \d+\.\d s\. With fair queues: 1\d\d ms\.\n", result.output)
    assert "max_concurrent = 2 " in result.output
    assert len(result.output.splitlines()) <= 24
    assert [] == caplog.records


@pytest.mark.skipif(not EXAMPLE.exists(), reason="the examples are not part of the wheel")
def test_the_example_output_matches_the_manual():
    manual = (EXAMPLE.parents[1] / "docs" / "reference" / "cli.md").read_text(encoding="utf-8")
    assert replay(EXAMPLE).output in manual


def test_a_config_applies_but_its_stores_are_not_touched(flood, tmp_path):
    config = tmp_path / "ezthrottle.toml"
    config.write_text(
        f'[inbound]\nmax_concurrent = 2\nmax_wait = 1\nredis_url = "env:NOT_SET"\nsecret = "env:NOT_SET"\n'
        f'usage_db = "{tmp_path}/usage.db"\nenforce = false\n[inbound.customers.shop-5]\nrps = 0.5\n'
    )
    rows = {row["customer"]: row["fair"] for row in document(flood, "--config", config)["customers"]}
    assert rows["flood-0"]["p99_s"] < 1.5
    assert rows["shop-5"]["unanswered"] > 0.5 > 0.05 > rows["shop-4"]["unanswered"]
    assert [config] == list(tmp_path.iterdir())


def test_quotas_apply_alike_in_each_run_and_the_machines_ledger_is_not_touched(flood, tmp_path):
    config = tmp_path / "ezthrottle.toml"
    config.write_text('[inbound]\nmax_concurrent = 2\n[inbound.customers.shop-5]\nquota = "1/day"\n')
    # Under pytest's variables, the ledger would be kept from the machine's file anyway.
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST")}
    environment |= dict.fromkeys(("HOME", "XDG_STATE_HOME", "TMPDIR"), str(tmp_path))
    environment["EZTHROTTLE_USAGE_DB"] = str(tmp_path / "usage.db")
    program = "from ezthrottle_provider.cli import main; main()"
    command = [sys.executable, "-c", program, "replay", "--json", str(flood), "--config", str(config)]

    first, second = (json.loads(subprocess.check_output(command, env=environment, cwd=tmp_path)) for _ in range(2))

    assert first == second
    rows = {row["customer"]: row["fair"] for row in first["customers"]}
    # Its one request is served before the slow period.
    assert rows["shop-5"] is None
    assert rows["shop-4"]["unanswered"] < 0.05
    assert [config] == list(tmp_path.iterdir())


@pytest.mark.parametrize("threads", [None, 4])
@pytest.mark.parametrize("processes", [1, 4])
def test_simulated_workers_serve_a_quota_once(processes, threads, tmp_path):
    queue = {"tiers": {"default": {"quota": "10/hour"}}, **prediction.queue_options(str(tmp_path))}
    requests = [SentRequest(number / 100, "acme", 0.05) for number in range(100)]
    simulation = Simulation(Service(capacity=4), [requests], queue=queue, processes=processes, threads=threads)
    simulation.run(10.0)
    for provider in simulation.providers:
        provider.close()

    outcomes = [request.outcome for request in simulation.requests]
    assert (10, 90) == (outcomes.count(Outcome.SERVED), outcomes.count(Outcome.REJECTED))


@pytest.mark.extended
def test_the_suggested_limit_is_per_worker(flood):
    assert 1 == document(flood, "--workers", 2)["max_concurrent"]


@pytest.mark.extended
def test_waiting_requests_occupy_threads(flood):
    assert document(flood, "--threads", 3)["customers"][0]["fair"]["unanswered"] > 0.5


def test_sync_workers_reorder_nothing(flood):
    report = document(flood, "--workers", 2, "--threads", 1)
    assert (report["others"]["was"], True) == (report["others"]["fair"], "reorder nothing" in report["sentence"])


@pytest.mark.parametrize("files", [[], ["-"]])
def test_a_log_may_be_piped_in_and_options_name_its_fields(files):
    line = json.dumps({"at": EPOCH_S, "took": {"ms": 5}, "who": {"org": "anna"}, "code": 499, "route": "/"})
    options = "--time at --duration took.ms --customer who.org --status code".split()
    result = CliRunner().invoke(main, ["replay", *files, *options], input=gzip.compress(line.encode()))
    assert re.search(r"\nanna +1 +100 % +- +- +100 %", result.output)


@pytest.mark.extended
def test_at_selects_another_slow_period_in_the_given_time_zone(flood, tmp_path):
    earlier = tmp_path / "access.log.1"
    lines = log_of(replace(SMALL, flood=1.2), 4)
    earlier.write_text(
        "".join(f"{line[:-15]}{float(line[-15:]) - 7200:.3f}\n".replace("flood-0", "early") for line in lines)
    )
    assert 8 == EPOCH_S % 86400 / 3600
    assert ["flood-0"] == document(flood, earlier)["culprits"]
    assert ["early"] == document(flood, earlier, "--at", "7:00:50", "--timezone", "Europe/Berlin")["culprits"]
    assert "nothing slow" == document(flood, earlier, "--at", "2027-01-15 07:00")["verdict"]
    assert "the log goes from 2027-01-15 06:00:00" in replay(flood, earlier, "--at", "2026-01-01 07:00").output


def test_a_log_without_durations_reports_request_shares_and_a_log_format(flood, tmp_path):
    bare = tmp_path / "access.log"
    bare.write_text(re.sub(r" [\d.]+ [\d.]+\n", "\n", flood.read_text()))
    result = replay(bare)
    assert 1 == result.exit_code
    assert re.search(r"busiest minute flood-0 sent \d\d % of them", result.output)
    [advice] = re.findall(r"log_format timed .*?;", result.output, re.DOTALL)
    timed = tmp_path / "timed.log"
    timed.write_text("".join(log_of(replace(SMALL, logged='"-" $request_time $msec $upstream_response_time'), 3)))
    log = read_logs([timed], ReadOptions(format=advice))
    assert ([], [], log.hits) == (log.untimed, log.coarse, read_logs([timed], ReadOptions()).hits)


@pytest.mark.parametrize(
    "arguments", [["missing.log"], ["."], ["--timezone", "Mars", "x"], ["--config", "none.toml", "x"]]
)
def test_invalid_arguments_exit_with_2_and_a_message(arguments):
    result = replay(*arguments)
    assert (2, True) == (result.exit_code, "Error: " in result.output)
