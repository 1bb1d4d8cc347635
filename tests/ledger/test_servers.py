"""On real servers, a quota serves exactly its amount, with nothing set but the quota or a Redis."""

import http.client
import os
import signal
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from tests.ledger.shops import SERVERS, Shop
from testsupport.helpers import until
from testsupport.marks import extended_except

pytestmark = pytest.mark.slow


@pytest.fixture(params=["file", "Redis"])
def store(request):
    if request.param == "file":
        return ""
    server = request.getfixturevalue("store_server")
    return f'redis_url = "{server.url}"\nnamespace = "{server.fresh_namespace()}"\nsecret = "{"5e" * 16}"'


def assert_exact(shop):
    answers = shop.burst(200, "/orders", "acme")
    assert {200: 100, 429: 100} == Counter(status for status, _, _ in answers)
    assert list(range(100)) == sorted(left for status, left, _ in answers if status == 200)
    assert {0} == {left for status, left, _ in answers if status == 429}

    assert {401: 5, 429: 43} == Counter(status for status, _, _ in shop.burst(48, "/login"))
    assert 5 == (shop.folder / "checked").stat().st_size
    assert 100 == shop.report()["id:acme"]


@pytest.mark.parametrize("name", extended_except(SERVERS, "FastAPI on uvicorn", "Django on FairWorker"))
def test_four_workers_serve_exactly_a_quota_and_check_exactly_five_passwords(tmp_path, store, name):
    with Shop(tmp_path, store) as shop:
        shop.start(name, workers=4)
        shop.wait_for_workers(4)
        assert_exact(shop)


@pytest.mark.parametrize("store", ["Redis"], indirect=True)
def test_six_containers_do_so_too(tmp_path, store):
    with Shop(tmp_path, store) as shop:
        for number in range(6):
            shop.start("Flask on gunicorn", workers=1, home=f"container-{number}")
        shop.wait_for_workers(6)
        assert_exact(shop)


def test_control_containers_without_redis_each_serve_the_quota(tmp_path):
    with Shop(tmp_path, "") as shop:
        for number in range(2):
            shop.start("Flask on gunicorn", workers=1, home=f"container-{number}")
        assert {200} == {status for status, _, _ in shop.burst(200, "/orders", "acme")}


def test_a_count_outlasts_a_crash_and_the_loss_of_all_temporary_files(tmp_path):
    served = []
    for _ in range(2):
        with Shop(tmp_path, "") as shop:
            shop.start("Flask on gunicorn", workers=2)
            served.append([status for status, _, _ in shop.burst(60, "/orders", "acme")].count(200))
        for path in (tmp_path / "home").glob("ezthrottle-*"):
            path.unlink()
    assert [60, 40] == served


@pytest.mark.parametrize("kills", extended_except([8, 100], 8))
def test_killed_workers_lose_and_double_no_answered_request(tmp_path, store, kills, monkeypatch):
    """Each customer has one request at a time, so its remainders show what each request has been charged."""
    monkeypatch.setenv("SHOP_IS_PATIENT", "1")
    amount = 10**6
    workers = {}  # as an ordered set
    has_ended = threading.Event()

    def send(key):
        answered = unanswered = used = 0
        while not has_ended.is_set() or unanswered:
            try:
                status, left, worker = shop.post(shop.ports[0], "/orders", key)
            except OSError, http.client.HTTPException:
                unanswered += 1
                continue
            # A request without an answer may have been charged.
            assert 200 == status
            assert 1 <= amount - left - used <= 1 + unanswered, server.output
            answered, unanswered, used = answered + 1, 0, amount - left
            with suppress(ValueError):
                workers[int(worker)] = None
        return answered, used

    with Shop(tmp_path, store, amount) as shop, ThreadPoolExecutor(8) as pool:
        server = shop.start("Flask on gunicorn", workers=4)
        senders = {f"id:{number}": pool.submit(send, str(number)) for number in range(8)}
        try:
            for number in range(kills):
                until(lambda number=number: len(workers) > number + 2)
                os.kill(list(workers)[number], signal.SIGKILL)
        finally:
            has_ended.set()
        counts = {customer: sender.result() for customer, sender in senders.items()}

        assert {customer: used for customer, (_, used) in counts.items()} == shop.report()
        assert all(answered > kills // 8 for answered, _ in counts.values())
