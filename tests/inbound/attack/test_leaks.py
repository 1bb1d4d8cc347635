"""On real servers: whatever clients and handlers do, in the end no slot is in use, and nothing waits or is kept."""

import asyncio

import pytest

from testsupport.marks import extended_except

from .apps import SLOTS
from .faulty_clients import run_faulty_clients
from .servers import SERVERS, Server

pytestmark = pytest.mark.slow

REQUESTS = 1_500


@pytest.fixture(scope="module", params=extended_except(SERVERS, "uvicorn"))
def server(request):
    with Server(request.param) as server:
        yield server


def test_faulty_clients_and_broken_handlers_leak_no_slot(server):
    requests = REQUESTS // 5 if server.kind == "daphne" else REQUESTS  # which takes them in slowly
    ended = asyncio.run(run_faulty_clients(server.port, requests))
    assert requests == sum(ended.values())
    assert min(ended["read 200"], ended["vanish"], ended["reset"], ended["half a response"]) > 10
    assert {} == server.at_rest()


def test_faulty_clients_at_a_full_pool_are_rejected_and_leak_no_slot(server):
    with server.filled(SLOTS) as in_flight:
        assert SLOTS == in_flight
        ended = asyncio.run(run_faulty_clients(server.port, 200))
    assert ended["read 429"] > 10
    assert 0 == ended["read 200"]
    assert {} == server.at_rest()


@pytest.mark.extended
def test_control_wrapper_that_leaks_slots_is_detected():
    with Server("uvicorn", app="leaky") as server:
        asyncio.run(run_faulty_clients(server.port, 400))
        assert {"in_flight"} <= server.at_rest(within_s=1.0).keys()


@pytest.mark.parametrize("within_s", [30.0, pytest.param(1.5, marks=pytest.mark.timed)])
@pytest.mark.parametrize("body", [b"", b"x" * 5_000])
def test_disconnect_removes_a_waiting_request_from_the_queue(server, body, within_s):
    # Granian reports a disconnect only to an app that reads, so the request leaves after max_wait.
    if server.kind == "granian":
        within_s = 30.0
    with server.filled(SLOTS) as in_flight:
        assert SLOTS == in_flight
        waiting = server.send("POST", "/work", body)
        state, _ = server.await_state(30.0, waiting=1)
        assert 1 == state["waiting"]
        waiting.close()
        state, _ = server.await_state(within_s, waiting=0)
        assert 0 == state["waiting"]
    assert {} == server.at_rest()


def test_all_slots_are_usable_after_faulty_clients(server):
    with server.filled(SLOTS) as in_flight:
        assert SLOTS == in_flight
    assert {} == server.at_rest()
