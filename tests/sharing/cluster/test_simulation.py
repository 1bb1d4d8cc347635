"""The invariants hold in a simulated cluster with faults, and each mutant violates one.

4 seeds of 1,000 steps each, in `make test-extended` 50.
"""

import os
import subprocess
import sys
from functools import cache
from itertools import count
from pathlib import Path

import pytest
import redis

from .__main__ import main
from .mutants import MUTANTS
from .scenarios import draw_scenario
from .seeds import SeedError, command, replay

STEPS = 1000
QUICK_SEEDS = 4
# How many seeds a mutant may go unnoticed for.
WITHIN = 256
# Where the search begins for those that the quick seeds miss. A number that is out of date only makes it longer.
RARE = {
    "nothing_is_unparked": 1,
    "keeps_released_slots": 4,
    "spare_slots_are_not_counted": 4,
    "late_replies_are_applied": 5,
    "rate_timers_are_lost": 6,
    "leases_never_expire": 7,
    "leases_start_at_the_reply": 7,
    "no_starvation_relief": 8,
    "line_ignores_weights": 12,
    "dead_processes_keep_their_slots": 15,
}
# Those that the first seed notices.
PLAIN = {
    "deadlines_are_not_due",
    "joins_always_lift",
    "line_grants_a_slot_too_many",
    "weights_do_not_count",
}
# Those that need a set order of messages. They are the controls of test_process_state and test_deploys.
ELSEWHERE = {
    "data_loss_goes_unnoticed",
    "overtaken_messages_count",
    "own_amount_applies",
    "spare_slots_are_not_recalled",
}


@pytest.fixture(scope="module")
def client(server):
    with redis.Redis.from_url(server.url, protocol=2, decode_responses=True) as connected:
        yield connected


@cache
def starts_in(client: redis.Redis, seed: int) -> tuple[int, int]:
    """Run a seed that must hold; return how many requests started, and how many of them without Redis."""
    measurements = replay(client, seed, STEPS).measurements
    return measurements.starts, measurements.starts_fallback


@pytest.mark.slow
@pytest.mark.parametrize(
    "seeds", [range(QUICK_SEEDS), pytest.param(range(QUICK_SEEDS, 50), marks=pytest.mark.extended)], ids=str
)
def test_invariants_hold_under_random_faults(client: redis.Redis, seeds: range) -> None:
    starts, alone = zip(*(starts_in(client, seed) for seed in seeds), strict=True)
    assert sum(starts) > 200 * len(seeds)
    assert any(alone)  # the faults do happen


@pytest.mark.parametrize(
    "mutant",
    [
        pytest.param(name, marks=[] if name in PLAIN else pytest.mark.extended)
        for name in sorted(MUTANTS.keys() - ELSEWHERE)
    ],
)
def test_simulation_detects_each_mutant(client: redis.Redis, mutant: str) -> None:
    seed = next((seed for seed in range(RARE.get(mutant, 0), WITHIN) if _fails(client, seed, mutant)), None)
    assert seed is not None, f"{WITHIN} seeds do not notice {mutant}"
    starts_in(client, seed)  # the control: it is not the seed


@pytest.mark.extended
def test_a_seed_replays_exactly_in_another_process() -> None:
    # Another hash of every string, and another address of every object: whatever is done in the order of a set shows.
    # In this seed processes die with requests that arrived at the same moment.
    once, again = (
        subprocess.run(
            [sys.executable, *command(131, 2000).split()[1:]],
            env={**os.environ, **memory},
            cwd=Path(__file__).parents[3],
            stdout=subprocess.PIPE,
            text=True,
        ).stdout
        for memory in ({"PYTHONHASHSEED": "1"}, {"PYTHONHASHSEED": "2", "PYTHONMALLOC": "malloc"})
    )
    assert "all invariants held" in once
    assert once == again


def test_failing_seed_prints_its_replay_command(client: redis.Redis, capsys: pytest.CaptureFixture[str]) -> None:
    mutant = "line_grants_a_slot_too_many"
    seed = next(seed for seed in count() if _fails(client, seed, mutant))
    assert 1 == main(["--seed", str(seed), "--steps", str(STEPS), "--mutant", mutant])
    lines = capsys.readouterr().out.splitlines()
    assert command(seed, STEPS, mutant) == lines[-1]
    assert any(" the store receives from " in line for line in lines)
    assert len(lines) <= 52


def test_passing_seed_prints_success(capsys: pytest.CaptureFixture[str]) -> None:
    assert 0 == main(["--seed", "0", "--steps", "100"])
    assert "all invariants held" in capsys.readouterr().out


def test_scenarios_cover_all_faults_and_cluster_sizes() -> None:
    scenarios = [draw_scenario(seed) for seed in range(200)]
    assert {2, 3, 4, 5, 6, 7, 8} == {len(scenario.slots) for scenario in scenarios}
    assert 50 == sum(scenario.is_fault_free for scenario in scenarios)
    for kind in ("pause", "crash", "down", "flush", "failover", "step"):
        assert any(getattr(scenario.faults, kind + "_every_s") for scenario in scenarios), kind
    assert any(scenario.has_reserve for scenario in scenarios)
    assert any(client.customer.tier for scenario in scenarios for client in scenario.clients)


def _fails(client: redis.Redis, seed: int, mutant: str) -> bool:
    try:
        replay(client, seed, STEPS, mutant)
    except SeedError:
        return True
    return False
