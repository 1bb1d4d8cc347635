"""A cluster in which everything goes wrong keeps its promises; each fault of the logic that it must notice, it notices.

25 seeds of 1,000 steps each, in `make promises` 200.
"""

from __future__ import annotations

import os
import subprocess
import sys
from itertools import count
from pathlib import Path

import pytest

from .__main__ import main
from .mutants import MUTANTS
from .replays import SeedError, command, replay
from .worlds import draw_world

STEPS = 1000
CHUNK = 25
# How many seeds a mutant may go unnoticed for; the rarest needs a pause at just the wrong moment.
WITHIN = 256
# Those that nearly every seed notices.
PLAIN = {
    "joins_always_lift",
    "never_gives_back",
    "no_relief",
    "nothing_is_unparked",
    "only_what_was_told_is_taken_over",
    "tags_are_taken_over_twice",
    "weights_do_not_count",
}


@pytest.mark.slow
@pytest.mark.parametrize(
    "first", [0, *(pytest.param(first, marks=pytest.mark.promise) for first in range(CHUNK, 200, CHUNK))]
)
def test_a_cluster_keeps_its_promises_whatever_goes_wrong(first: int) -> None:
    starts = alone = 0
    for seed in range(first, first + CHUNK):
        books = replay(seed, STEPS).books
        starts += books.starts
        alone += books.starts_alone
    assert starts > 200 * CHUNK
    assert alone > 0  # the faults do happen


@pytest.mark.slow
@pytest.mark.parametrize(
    "mutant",
    [
        pytest.param(name, marks=[] if name in PLAIN else pytest.mark.promise)
        for name in sorted(MUTANTS.keys() - {"forgets_without_a_word"})  # for that see test_member
    ],
)
def test_a_fault_of_the_logic_is_noticed(mutant: str) -> None:
    for seed in range(WITHIN):
        try:
            replay(seed, STEPS, mutant)
        except SeedError:
            replay(seed, STEPS)  # the control: it is not the seed
            return
    pytest.fail(f"{WITHIN} seeds do not notice {mutant}")


@pytest.mark.parametrize("seed", [3, 4, 8])
def test_the_same_seed_tells_the_same_story(seed: int) -> None:
    once, again = replay(seed, STEPS), replay(seed, STEPS)
    assert once.story() == again.story()
    assert (once.now, once.steps) == (again.now, again.steps)


def test_a_seed_replays_exactly_in_another_process() -> None:
    # Another hash of every string, and another address of every object: whatever is done in the order of a set shows.
    # In this seed a process dies with hundreds of requests that arrived at the same moment.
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


def test_a_seed_that_fails_tells_how_to_replay_it(capsys: pytest.CaptureFixture[str]) -> None:
    mutant = "rows_take_what_is_said"
    seed = next(seed for seed in count() if _fails(seed, mutant))
    assert 1 == main(["--seed", str(seed), "--steps", str(STEPS), "--mutant", mutant])
    lines = capsys.readouterr().out.splitlines()
    assert command(seed, STEPS, mutant) == lines[-1]
    assert any(" the store hears " in line for line in lines)
    assert len(lines) <= 52


def test_a_seed_that_holds_says_so(capsys: pytest.CaptureFixture[str]) -> None:
    assert 0 == main(["--seed", "0", "--steps", "100"])
    assert "all invariants held" in capsys.readouterr().out


def test_worlds_differ_in_what_goes_wrong() -> None:
    worlds = [draw_world(seed) for seed in range(200)]
    assert {2, 3, 4, 5, 6, 7, 8} == {len(world.slots) for world in worlds}
    assert 50 == sum(world.calm for world in worlds)
    for kind in ("pause", "crash", "down", "flush", "failover", "step"):
        assert any(getattr(world.faults, kind + "_every_s") for world in worlds), kind


def _fails(seed: int, mutant: str) -> bool:
    try:
        replay(seed, STEPS, mutant)
    except SeedError:
        return True
    return False
