"""Slow connections, from 4 kB/s to 10 MB/s, cause no request to be delayed, closed or rejected."""

from collections.abc import Mapping
from math import exp, log
from random import Random
from typing import Any, Final

import pytest

from testsupport.marks import extended_except
from testsupport.simulation.traffic import Arrivals, ClosedLoop, Draw, Service, constant, lognormal, uniform

from .ordinary import USERS, App, differences, pages

SEED: Final = 100


def transfer_time(kb: Draw, slowest: float, fastest: float = 10_000.0) -> Draw:
    """Return the time to transfer ``kb`` at a random speed between ``slowest`` and ``fastest`` kB/s."""

    def seconds(random: Random) -> float:
        return kb(random) / exp(random.uniform(log(slowest), log(fastest)))

    return seconds


DEVICES: Final = Arrivals(
    customers=["fleet"],
    per_s=1.0,
    until_s=90.0,
    path="/measurements",
    upload_s=transfer_time(uniform(10.0, 100.0), 4.0, 40.0),
    work_s=lognormal(0.05),
)
FILES: Final = Arrivals(
    customers=USERS, per_s=4.0, until_s=90.0, path="/file", download_s=transfer_time(uniform(50.0, 5000.0), 20.0)
)
APPS: Final = {
    "field devices": [DEVICES, pages(20.0, 90.0)],
    "files for phones": [FILES, pages(20.0, 90.0)],
    "both at once": [DEVICES, FILES, pages(20.0, 90.0)],
    "60 phones fetch an update after a silence": [
        ClosedLoop(
            customer="fleet",
            number=60,
            most=60,
            since_s=60.0,
            path="/update",
            download_s=transfer_time(uniform(500.0, 600.0), 40.0, 2000.0),
        ),
        pages(1.0, 90.0),
    ],
    "photos from phones": [
        Arrivals(
            customers=USERS,
            per_s=1.0,
            until_s=90.0,
            path="/photo",
            upload_s=transfer_time(uniform(200.0, 600.0), 20.0),
            work_s=lognormal(0.2),
        ),
        pages(20.0, 90.0),
    ],
    "videos of 50 MB": [
        Arrivals(
            customers=USERS, per_s=0.5, until_s=90.0, path="/video", download_s=transfer_time(constant(50_000.0), 200.0)
        ),
        pages(20.0, 90.0),
    ],
    "downloads at 4 kB/s": [
        Arrivals(customers=["fleet"], per_s=2.0, until_s=90.0, path="/config", download_s=uniform(20.0, 120.0)),
        pages(20.0, 90.0),
    ],
    "event streams of some minutes": [
        Arrivals(customers=USERS, per_s=3.0, until_s=90.0, path="/events", download_s=uniform(60.0, 300.0)),
        pages(50.0, 90.0),
    ],
    "ten devices report after a silence": [
        ClosedLoop(
            customer="fleet",
            number=10,
            most=10,
            since_s=60.0,
            path="/measurements",
            upload_s=transfer_time(uniform(40.0, 100.0), 4.0, 10.0),
            work_s=lognormal(0.05),
        ),
        pages(1.0, 90.0),
    ],
    "a thousand customers fetch files": [
        Arrivals(
            customers=[f"user {number}" for number in range(1000)],
            per_s=30.0,
            until_s=60.0,
            path="/file",
            work_s=lognormal(0.02),
            download_s=transfer_time(uniform(50.0, 1000.0), 20.0),
        ),
        pages(20.0, 60.0),
    ],
}


def app(name: str) -> App:
    return App(traffic=APPS[name], service=Service(capacity=16, is_fifo=True), seconds=400.0)


@pytest.mark.parametrize("queue", [{}, {"max_concurrent": 16}], ids=["nothing set", "16"])
@pytest.mark.parametrize(
    "name", extended_except(APPS, "60 phones fetch an update after a silence", "ten devices report after a silence")
)
def test_slow_transfers_cause_no_delays_or_rejections(name: str, queue: Mapping[str, Any]) -> None:
    assert [] == differences(app(name), queue, SEED)
