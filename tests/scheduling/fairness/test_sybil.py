"""Minting identities gains nothing: neither many keys at one address, nor many addresses."""

import pytest

from ezthrottle_provider.scheduling import Scheduler
from testsupport.marks import extended_except

from .controls import SharedFifo
from .identities import (
    CONTROL_S,
    MAX_GAIN,
    SLOTS,
    TOLERANCE,
    UNVERIFIED_SHARE,
    gain_from_forged_keys,
    gain_from_trusted_keys,
    many_addresses,
    rotating_addresses,
    share_of_clients,
    simulate,
)

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    "fresh", extended_except([False, True], False), ids=["a thousand keys", "a fresh key for each request"]
)
def test_a_thousand_forged_keys_gain_one_address_nothing(fresh: bool) -> None:
    assert gain_from_forged_keys(Scheduler(slots=SLOTS), fresh=fresh, seconds=CONTROL_S) <= MAX_GAIN


def test_control_forged_keys_gain_capacity_in_a_shared_queue() -> None:
    assert gain_from_forged_keys(SharedFifo(slots=SLOTS), seconds=CONTROL_S) > 10.0


@pytest.mark.extended
def test_control_forged_keys_gain_capacity_if_each_is_a_customer() -> None:
    assert gain_from_trusted_keys(Scheduler(slots=SLOTS)) > 100.0


@pytest.mark.parametrize("share", extended_except([0.1, 0.2], 0.2))
def test_a_thousand_addresses_get_the_unverified_share_together(share: float) -> None:
    part, rejected = share_of_clients(
        Scheduler(slots=SLOTS, unverified_share=share), many_addresses(), seconds=CONTROL_S
    )
    assert part <= share + TOLERANCE
    assert 0 == rejected


@pytest.mark.extended
def test_a_thousand_fresh_addresses_each_second_get_the_unverified_share_together() -> None:
    unverified = rotating_addresses(seconds=int(CONTROL_S) + 5)
    part, rejected = share_of_clients(Scheduler(slots=SLOTS), unverified, seconds=CONTROL_S)
    assert part <= UNVERIFIED_SHARE + TOLERANCE
    assert 0 == rejected


@pytest.mark.extended
def test_control_many_addresses_starve_a_customer_without_the_unverified_share() -> None:
    part, _ = share_of_clients(Scheduler(slots=SLOTS, unverified_share=1.0), many_addresses(), seconds=CONTROL_S)
    assert part > 0.9


@pytest.mark.extended
def test_a_thousand_verified_customers_each_get_their_share() -> None:
    part, _ = share_of_clients(Scheduler(slots=SLOTS), many_addresses(verified=True), seconds=CONTROL_S)
    assert part > 0.9


@pytest.mark.extended
def test_unverified_callers_get_all_slots_while_verified_customers_are_idle() -> None:
    _, used = simulate(Scheduler(slots=SLOTS), many_addresses(), seconds=CONTROL_S)
    assert CONTROL_S * SLOTS == pytest.approx(sum(used.values()))
