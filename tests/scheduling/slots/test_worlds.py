"""A few random worlds of each kind, as a guard against regressions; ``bench_auto_limit_simulated`` runs more."""

from __future__ import annotations

import pytest

from .worlds import CONDITIONS, KINDS, judge

SEEDS = range(len(CONDITIONS))  # one for each condition


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "seeds", "least"),
    [
        ("calm", SEEDS, 10),
        ("surge", SEEDS[:6], 5),
        ("flood", SEEDS[:6], 4),
        ("start", SEEDS[:4], 2),
        ("crowd", SEEDS[:4], 3),
    ],
    ids=KINDS,
)
def test_most_worlds_are_right(kind, seeds, least):
    verdicts = [judge(kind, seed) for seed in seeds]
    wrong = [f"{world}: {verdict.text}" for world, verdict in verdicts if not verdict.is_right]
    assert len(seeds) - len(wrong) >= least, wrong


@pytest.mark.parametrize("kind", ["flood", "crowd"])
def test_without_the_queue_they_are_not(kind):
    assert not any(judge(kind, seed, None)[1].is_right for seed in SEEDS[:2])


def test_a_limit_that_is_too_low_does_harm_in_calm_worlds():
    assert not all(judge("calm", seed, {"max_concurrent": 1})[1].is_right for seed in SEEDS[:2])


@pytest.mark.parametrize("kind", KINDS)
def test_a_world_follows_from_its_seed(kind):
    draw, _ = KINDS[kind]
    assert str(draw(1)) == str(draw(1)) != str(draw(2))
