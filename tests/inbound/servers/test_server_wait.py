"""The wait before the middleware is read from the kernel, from the server's queue, or from a trusted proxy."""

import os
import socket
import sys
import time
from contextlib import ExitStack

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ezthrottle_provider import Provider
from ezthrottle_provider.inbound.servers.request_start import ProxyClocks, parse_request_start
from ezthrottle_provider.inbound.servers.server_wait import QueueEstimate
from ezthrottle_provider.inbound.servers.sockets import accept_queue_length, call_with_socket, seconds_since_last_data
from tests.inbound.middleware.wsgi_harness import AppHarness

NOW = 1_800_000_000.0
on_linux = pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")


@on_linux
def test_wait_before_accept_is_read_from_the_kernel():
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.create_connection(listener.getsockname()) as client:
        sent_at = time.monotonic()
        client.sendall(b"GET /")
        time.sleep(0.1)
        with listener.accept()[0] as connection:
            connection.recv(100)
            wait_s = Provider(threads=1).runtime.server_queue.measure(0.0, {"gunicorn.socket": connection})
    assert 0.08 <= wait_s <= time.monotonic() - sent_at + 0.02


@on_linux
@pytest.mark.parametrize("is_unix", [False, True])
def test_accept_queue_length_is_read_from_the_kernel(is_unix, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    family = socket.AF_UNIX if is_unix else socket.AF_INET
    with ExitStack() as stack:
        listener = stack.enter_context(socket.create_server("app" if is_unix else ("127.0.0.1", 0), family=family))
        for _ in range(3):
            stack.enter_context(socket.socket(family)).connect(listener.getsockname())
        stack.callback(socket.setdefaulttimeout, socket.getdefaulttimeout())
        socket.setdefaulttimeout(5.0)

        assert 3 == call_with_socket(accept_queue_length, listener.fileno())
        assert os.get_blocking(listener.fileno())


class GVisorSocket:
    family = socket.AF_INET

    def getsockopt(self, level, option, size):
        return bytes(size)


@on_linux
@pytest.mark.parametrize("read", [seconds_since_last_data, accept_queue_length])
def test_a_kernel_that_fills_in_nothing_is_not_believed(read):
    with pytest.raises(OSError, match="does not report"):
        read(GVisorSocket())


@pytest.mark.parametrize("write", [lambda at: str(int(at * 1e6)), lambda at: at], ids=["microseconds", "seconds"])
def test_wait_is_read_from_mod_wsgi(write):
    environ = {"mod_wsgi.request_start": write(time.time() - 100.25)}
    assert 100.2 < Provider(threads=4).runtime.server_queue.measure(0.0, environ) < 160


def test_wait_estimate_follows_queue_length_and_is_capped_by_queue_age():
    estimate = QueueEstimate()
    waits_s = [estimate.wait_s(0.05 * number, 10) for number in range(20)]
    assert pytest.approx([0.0, 0.25, 0.5]) == [waits_s[0], waits_s[5], waits_s[-1]]
    assert 0.0 == estimate.wait_s(1.0, 0)


@pytest.mark.parametrize(
    "value", ["t=1799999999.750", "1799999999750", "t=1799999999750000", "t=1799999999750000 D=3", "t=1, 1799999999.75"]
)
def test_timestamps_of_nginx_heroku_and_apache_are_read(value):
    assert NOW - 0.25 == parse_request_start(value, NOW)


@pytest.mark.parametrize("value", ["", "t=", "nan", "t=-1799999999.7", "1e9", "t=1799999999", "9" * 5_000, "t=${msec}"])
def test_malformed_timestamp_is_ignored(value):
    assert parse_request_start(value, NOW) is None


@given(st.text("t=., 0178") | st.text())
def test_arbitrary_header_never_raises_or_gives_an_implausible_time(value):
    assert abs((parse_request_start(value, NOW) or NOW) - NOW) < 1e6


@given(st.floats(-3600, 3600), st.lists(st.floats(0, 30), max_size=20))
def test_proxy_clock_skew_does_not_affect_waits(skew_s, waits_s):
    clocks = ProxyClocks()
    clocks.wait_s(0.0, "another", -skew_s)
    measured_s = [clocks.wait_s(1.0, "proxy", wait_s + skew_s) for wait_s in (0.0, *waits_s)]
    assert pytest.approx([0.0, *waits_s], abs=1e-6) == measured_s


def test_clock_that_was_set_back_is_accepted_after_two_minutes():
    clocks = ProxyClocks()
    clocks.wait_s(0.0, "proxy", 0.0)
    assert 0.0 == [clocks.wait_s(float(second), "proxy", 5.0) for second in range(1, 122)][-1]


@pytest.mark.parametrize("is_trusted", [False, True])
def test_request_start_header_needs_a_trusted_proxy_or_warns_once(is_trusted, caplog):
    harness = AppHarness(threads=1, trusted_proxies=["192.0.2.7"] if is_trusted else [])
    for wait_s in (0.0, 100.0, 100.0):
        harness.request(key="acme", HTTP_X_REQUEST_START=f"t={time.time() - wait_s:.3f}").read()

    assert is_trusted == (harness.provider.snapshot().server_wait_s > 50.0)
    assert (not is_trusted) == caplog.text.count("proxy_set_header X-Request-Start")
