"""The test of a hold, on requests whose latencies the test chooses."""

from random import Random

import pytest

from ezthrottle_provider.scheduling.protection.long_requests.spans import Span
from ezthrottle_provider.scheduling.protection.proof.latencies import _MAX_MEANS, Latencies
from ezthrottle_provider.scheduling.protection.proof.proof import Hold, Proof

pytestmark = pytest.mark.unit

TICK_S = 0.2
USUAL_S = 0.05
OTHERS = [f"quiet-{number}" for number in range(8)]


def ended(customer, now, seconds, *, has_failed=False):
    return Span(customer, "", "/items", now - seconds, seconds, False, seconds, seconds, has_failed)


class Server:
    """Its workers get the others' requests at random. It begins after a calm."""

    def __init__(self, *, workers=1, per_tick=4, spread=0.2, seed=0, is_shared=True):
        self.now = 0.0
        self.proofs = [Proof() for _ in range(workers)]
        self.futile = 0  # verdicts, of all workers
        self._per_tick = per_tick
        self._spread = spread
        self._is_shared = is_shared
        self._random = Random(seed)
        self.run(20, running=0, is_on=False)

    def run(self, seconds, running, slowdown=1.0, *, slow=OTHERS, is_on=True, has_failed=False, **hold):
        """The customers in ``slow`` take ``slowdown`` times as long. Return whether the hold is confirmed."""
        random = self._random
        for _ in range(round(seconds / TICK_S)):
            self.now += TICK_S
            requests = {proof: [] for proof in self.proofs}
            for customer in random.choices(OTHERS, k=self._per_tick):
                latency_s = USUAL_S * random.lognormvariate(0.0, self._spread) * (slowdown if customer in slow else 1.0)
                requests[random.choice(self.proofs)].append(ended(customer, self.now, latency_s, has_failed=has_failed))
            for proof, others in requests.items():
                neighbours = {one.own for one in self.proofs if one is not proof and self._is_shared}
                holds = [Hold(running, is_on, **hold)]
                self.futile += proof.update(self.now, others, holds, neighbours, is_calm=not running)
        return all(proof.is_confirmed for proof in self.proofs)


def test_a_hold_is_confirmed_only_once_the_others_are_quicker_again():
    server = Server()
    assert not server.run(5, running=40, slowdown=4.0)
    assert server.run(2, running=8)


def test_errors_that_end_confirm_a_hold():
    server = Server()
    assert not server.run(5, running=40, has_failed=True)
    assert server.run(2, running=8)


def test_a_slowdown_that_ends_while_the_suspects_run_as_much_confirms_nothing():
    server = Server()
    server.run(5, running=40, slowdown=4.0)
    assert not server.run(20, running=40)


def test_what_the_suspects_ran_long_before_the_hold_does_not_count():
    server = Server()
    server.run(5, running=40, is_on=False)
    server.run(10, running=3, is_on=False)
    server.run(5, running=3, slowdown=4.0)
    assert not server.run(5, running=3)


def test_a_slowdown_that_ends_without_a_hold_confirms_nothing():
    server = Server()
    server.run(5, running=40, slowdown=4.0, is_on=False)
    assert not server.run(20, running=8, is_on=False)


@pytest.mark.parametrize("customer", OTHERS)
def test_one_customers_slow_requests_confirm_nothing(customer):
    server = Server()
    server.run(10, running=40, slowdown=100.0, slow=[customer])
    assert not server.run(10, running=8)


@pytest.mark.parametrize("spread", [0.2, 0.9, 1.5])
@pytest.mark.parametrize("seed", range(10))
def test_chance_confirms_nothing(seed, spread):
    server = Server(spread=spread, seed=seed)
    server.run(5, running=40)
    assert not server.run(15, running=8)


@pytest.mark.parametrize("is_shared", [True, False], ids=["together", "control: alone"])
def test_workers_that_each_see_few_requests_add_them_up(is_shared):
    server = Server(workers=16, per_tick=2, spread=0.5, is_shared=is_shared)
    server.run(5, running=4, slowdown=3.0)
    assert is_shared == server.run(5, running=1)


def test_a_confirmation_lasts_as_long_as_the_hold_and_through_a_pause():
    server = Server()
    server.run(5, running=40, slowdown=4.0)
    assert server.run(300, running=8)
    assert server.run(20, running=0, is_on=False)
    assert not server.run(20, running=0, is_on=False)


@pytest.mark.parametrize("workers", [1, 3])
def test_a_hold_that_does_not_help_is_futile_in_each_worker(workers):
    server = Server(workers=workers)
    server.run(5, running=40, slowdown=4.0, seem_slow=True)
    assert not server.run(3, running=1, slowdown=4.0, seem_slow=True, is_smallest=True)
    assert workers == server.futile


def test_a_hold_is_not_futile_while_the_backlog_of_the_others_drains():
    server = Server()
    server.run(5, running=40, slowdown=100.0, seem_slow=True)
    server.run(8, running=1, slowdown=100.0, seem_slow=True, is_smallest=True)
    assert 0 == server.futile


def test_a_later_slowdown_with_another_cause_does_not_undo_a_confirmation():
    server = Server()
    server.run(5, running=40, slowdown=4.0)
    server.run(5, running=8)
    assert server.run(3, running=1, slowdown=4.0, seem_slow=True, is_smallest=True)
    assert 1 == server.futile


def test_a_hold_without_a_verdict_is_cut_now_and_then():
    server = Server()
    [proof] = server.proofs
    cuts = []
    for seconds in (5, 10, 10, 10):
        server.run(seconds, running=8)
        cuts.append(proof.wants_cut(server.now))
    assert [False, True, False, True] == cuts


@pytest.mark.parametrize(("slowdown", "is_sure"), [(1.05, False), (2.0, True)])
def test_the_others_are_surely_slower_only_by_a_change_that_matters(slowdown, is_sure):
    server = Server(per_tick=20)
    server.run(10, running=40, slowdown=slowdown, is_on=False)
    assert is_sure == server.proofs[0].are_others_slower(server.now)


def test_what_is_kept_of_customers_is_bounded():
    latencies = Latencies()
    latencies.sum_up((ended(str(number), 1.0, USUAL_S) for number in range(2 * _MAX_MEANS)), may_learn=True)
    assert len(latencies._means) <= _MAX_MEANS
