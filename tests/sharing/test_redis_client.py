"""``RedisClient`` with real servers: each call ends in time, with its own replies or with the reason for failing."""

import json
import logging
import os
import secrets
import select
import socket
import subprocess
import sys
import threading
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from math import inf
from typing import Any

import pytest
import redis
import redis.asyncio
from redis.backoff import NoBackoff
from redis.retry import Retry

from ezthrottle_provider.errors import ConfigError
from ezthrottle_provider.redis_client.client import RedisClient, ScriptCall, ServerInfo
from ezthrottle_provider.redis_client.errors import BadReplyError, RedisUnavailableError, reason_of
from ezthrottle_provider.redis_client.key_names import KeyNames
from ezthrottle_provider.redis_client.scripts import Script
from ezthrottle_provider.redis_client.server_connection import (
    MAX_USER_TIMEOUT_S,
    AdaptiveTimeout,
    ConnectionSettings,
    ServerConnection,
)
from testsupport.helpers import until
from testsupport.redis_servers import (
    OwnServer,
    Proxy,
    RedisServer,
    ServerError,
    find_server,
    redis_cluster,
    redis_sentinel,
)

pytestmark = pytest.mark.slow

PATIENT_S = 30.0  # a reply is in time also on a busy machine
TIMEOUT_S = 0.5  # where a call is to time out
NEVER_S = 600.0  # as a proxy's latency, it holds replies back
ECHO = Script("echo", "return {KEYS[1], ARGV[1]}")
ADD = Script("add", "return redis.call('INCRBY', KEYS[1], ARGV[1])")
REFUSE = Script("refuse", "return redis.error_reply('EZ ' .. ARGV[1])")
# Keeps the server busy for this many ms. In a script TIME stands still on Valkey, and Redis 7.0 has no ``os``.
WORK = Script(
    "work",
    """
    local has_os, clock = pcall(function() return os.clock end)
    if not has_os then
        clock = function() local time = redis.call('TIME') return time[1] + time[2] / 1000000 end
    end
    local till = clock() + ARGV[1] / 1000
    repeat until clock() >= till
    return ARGV[2] or 1
    """,
)


@pytest.fixture
def names() -> KeyNames:
    return KeyNames(f"test-{secrets.token_hex(8)}")


@pytest.fixture
def connects(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """The addresses that sockets connect to. A failure closes its connection, so each further attempt adds one."""
    addresses = []
    connect = socket.socket.connect

    def note_and_connect(self: socket.socket, address: Any) -> None:
        addresses.append(address)
        connect(self, address)

    monkeypatch.setattr(socket.socket, "connect", note_and_connect)
    return addresses


def also_timed(max_s: float) -> pytest.MarkDecorator:
    """Run a test without a bound on its time, and once more with it where time is measured."""
    timed = pytest.param(max_s, id="timed", marks=pytest.mark.timed)
    return pytest.mark.parametrize("max_s", [pytest.param(inf, id="counted"), timed])


def client_of(url: str, names: KeyNames | None = None, *, timeout_s: float = PATIENT_S) -> closing[RedisClient]:
    return closing(
        RedisClient(url, None, names=names or KeyNames("n"), timeout_s=timeout_s, connect_timeout_s=timeout_s)
    )


def behind(proxy: Proxy) -> str:
    host, port = proxy.address
    return f"redis://{host}:{port}/0"


def echo(text: str, key: str = "ez:{n}:a") -> ScriptCall:
    return ECHO, [key], [text]


def reason_for(client: RedisClient, *requests: ScriptCall) -> str:
    with pytest.raises(RedisUnavailableError) as caught:
        client.call(requests or [echo("x")])
    return caught.value.reason


def patient_echo(client: RedisClient, text: str) -> bytes:
    """Return the echo of a text. A client with a short timeout may need several calls on a busy machine."""
    replies = []

    def call() -> None:
        try:
            replies.extend(client.call([echo(text)]))
        except RedisUnavailableError as error:
            if error.reason != "timeout":
                raise

    until(lambda: replies, call)
    [[_, echoed]] = replies
    return echoed


def clients(server: RedisServer) -> list[str]:
    """Return the connections of a server, except the one that lists them."""
    lines = str(server.ask("CLIENT", "LIST")).splitlines()
    return [line for line in lines if "cmd=client|list" not in line]


# -- replies ----------------------------------------------------------------------------------------------------------


def test_replies_keep_the_order_of_the_calls(every_server: OwnServer, names: KeyNames) -> None:
    with client_of(every_server.url, names) as client:
        requests: list[ScriptCall] = [
            (ADD, [names.key("a")], ["2"]),
            echo("b"),
            (ADD, [names.key("a")], ["3"]),
            echo("d"),
        ]
        assert [2, [b"ez:{n}:a", b"b"], 5, [b"ez:{n}:a", b"d"]] == client.call(requests)
        assert [] == client.call([])


def test_batch_takes_one_round_trip(server: OwnServer) -> None:
    with Proxy(*server.address) as proxy, client_of(behind(proxy)) as client, ThreadPoolExecutor(1) as thread:
        requests = [echo(str(i)) for i in range(50)]
        replies = client.call(requests)
        proxy.latency_s = NEVER_S
        before = server.calls()
        call = thread.submit(client.call, requests)
        # The server gets all of them before the client gets any reply.
        until(lambda: server.calls() - before >= 50)
        assert not call.done()

        proxy.latency_s = 0.0
        assert replies == call.result()
        assert 50 == server.calls() - before


def test_a_large_message_arrives_whole(server: OwnServer) -> None:
    with client_of(server.url) as client:
        text = "x" * 1_000_000
        assert [[b"ez:{n}:a", text.encode()]] * 2 == client.call([echo(text), echo(text)])


def test_flushed_script_is_loaded_again(every_server: OwnServer, names: KeyNames) -> None:
    key = names.key("count")
    with client_of(every_server.url, names) as client:
        client.call([(ADD, [key], ["1"])])
        every_server.ask("SCRIPT", "FLUSH")
        assert [2] == client.call([(ADD, [key], ["1"])])
        before = every_server.calls()
        assert [3] == client.call([(ADD, [key], ["1"])])
        assert 1 == every_server.calls() - before


def test_only_calls_of_unknown_scripts_are_resent(server: OwnServer, names: KeyNames) -> None:
    other = Script("other", ADD.source + " -- another text, so another script")
    known = names.key("known")
    unknown = names.key("unknown")
    with client_of(server.url, names) as client:
        server.ask("SCRIPT", "FLUSH")
        server.ask("SCRIPT", "LOAD", ADD.source)
        assert [1, 1, 2] == client.call([(ADD, [known], ["1"]), (other, [unknown], ["1"]), (ADD, [known], ["1"])])
        assert [2, 3] == client.call([(other, [unknown], ["1"]), (ADD, [known], ["1"])])


def test_other_scripts_do_not_evict_ours(own_server: OwnServer) -> None:
    """Redis 7.4 and Valkey 8 forget what came with EVAL when 500 others have come."""
    with client_of(own_server.url) as client:
        client.call([echo("a")])
    for number in range(600):
        own_server.ask("EVAL", f"return {number}", "0")
    assert [1] == own_server.ask("SCRIPT", "EXISTS", ECHO.sha)


def test_script_runs_without_permission_for_script_load(server: OwnServer, names: KeyNames) -> None:
    server.ask("ACL", "SETUSER", "guest", "on", ">word", "allkeys", "allchannels", "+@all", "-script")
    host, port = server.address
    server.ask("SCRIPT", "FLUSH")
    with client_of(f"redis://guest:word@{host}:{port}/0", names) as client:
        assert [1] == client.call([(ADD, [names.key("a")], ["1"])])


def test_a_restarted_server_is_used_without_a_failure(own_server: OwnServer) -> None:
    with client_of(own_server.url) as client:
        assert [1] == client.call([(ADD, ["ez:{n}:a"], ["1"])])
        own_server.restart()
        assert [1] == client.call([(ADD, ["ez:{n}:a"], ["1"])])


def test_script_error_keeps_the_connection_open(server: OwnServer, names: KeyNames) -> None:
    key = names.key("a")
    with client_of(server.url, names) as client:
        with pytest.raises(BadReplyError, match=r"^refuse: EZ no such thing$"):
            client.call([(ADD, [key], ["1"]), (REFUSE, [key], ["no such thing"]), (ADD, [key], ["1"])])
        assert [3] == client.call([(ADD, [key], ["1"])])  # the others were run
        server.ask("SET", names.key("text"), "no number")
        with pytest.raises(BadReplyError, match=r"^add: .*not an integer"):
            client.call([(ADD, [names.key("text")], ["1"])])
        with pytest.raises(BadReplyError, match=r"^refuse: EZ hello$"):
            # Control characters in a server's error are removed.
            client.call([(REFUSE, [key], ["he\x1bllo"])])
        until(lambda: 1 == len(clients(server)))  # nor was the connection lost over it


# -- no reply ---------------------------------------------------------------------------------------------------------


@also_timed(TIMEOUT_S)
def test_dead_server_is_reported_as_refused_at_once(own_server: OwnServer, connects: list[Any], max_s: float) -> None:
    with client_of(own_server.url) as client:
        client.call([echo("a")])
        own_server.kill()
        connects.clear()
        started = time.monotonic()
        assert "refused" == reason_for(client)
        assert "refused" == reason_for(client)
        assert time.monotonic() - started < max_s
        assert [own_server.address] * 2 == connects
        own_server.restart()
        assert [[b"ez:{n}:a", b"a"]] == client.call([echo("a")])


def test_broken_connection_is_reported_as_closed(server: OwnServer) -> None:
    def cut_after_the_request() -> None:
        until(lambda: proxy.bytes_in > sent_before)
        proxy.cut()

    with Proxy(*server.address) as proxy, client_of(behind(proxy)) as client:
        client.call([echo("a")])
        sent_before = proxy.bytes_in
        proxy.latency_s = NEVER_S
        cut = threading.Thread(target=cut_after_the_request)
        cut.start()
        assert "closed" == reason_for(client)
        cut.join()

        proxy.latency_s = 0.0
        assert [[b"ez:{n}:a", b"b"]] == client.call([echo("b")])


@also_timed(3 * TIMEOUT_S)
def test_a_black_hole_costs_one_timeout(server: OwnServer, connects: list[Any], max_s: float) -> None:
    with Proxy(*server.address) as proxy, client_of(behind(proxy), timeout_s=TIMEOUT_S) as client:
        patient_echo(client, "a")
        proxy.black_hole()
        connects.clear()
        # First on the open connection, then on new ones, which are accepted and not answered.
        for new_connections in range(3):
            started = time.monotonic()
            assert "timeout" == reason_for(client, *[echo(str(i)) for i in range(10)])
            assert TIMEOUT_S * 0.9 < time.monotonic() - started < max_s
            assert new_connections == connects.count(proxy.address)
        proxy.pass_through()
        assert b"b" == patient_echo(client, "b")


@also_timed(3 * TIMEOUT_S)
def test_a_paused_server_costs_one_timeout(own_server: OwnServer, connects: list[Any], max_s: float) -> None:
    with client_of(own_server.url, timeout_s=TIMEOUT_S) as client:
        patient_echo(client, "a")
        own_server.pause()
        connects.clear()
        started = time.monotonic()
        assert "timeout" == reason_for(client)
        assert time.monotonic() - started < max_s
        assert own_server.address not in connects
        own_server.resume()
        assert b"b" == patient_echo(client, "b")


@also_timed(3 * TIMEOUT_S)
def test_full_accept_backlog_costs_one_timeout(connects: list[Any], max_s: float) -> None:
    with socket.socket() as blocked:
        blocked.bind(("127.0.0.1", 0))
        blocked.listen(0)
        host, port = blocked.getsockname()
        waiting = [socket.socket() for _ in range(4)]  # more than its backlog holds: the next one hangs
        for one in waiting:
            one.setblocking(False)
            one.connect_ex((host, port))
        with client_of(f"redis://{host}:{port}/0", timeout_s=TIMEOUT_S) as client:
            started = time.monotonic()
            assert "timeout" == reason_for(client)
            assert TIMEOUT_S * 0.9 < time.monotonic() - started < max_s
            assert 1 == connects.count((host, port))
        for one in waiting:
            one.close()


BATCH_TIMEOUT_S = 0.4
# A fifth of that each. They are long enough to be read one by one: else the server responds when it has run them all.
LATE: list[ScriptCall] = [(WORK, ["ez:{n}:a"], [str(int(BATCH_TIMEOUT_S * 200)), "x" * 40_000])] * 12


@pytest.mark.timed
def test_replies_of_a_batch_share_one_timeout(own_server: OwnServer) -> None:
    with client_of(own_server.url, timeout_s=BATCH_TIMEOUT_S) as client:
        client.call([(WORK, ["ez:{n}:a"], ["0"])])
        started = time.monotonic()
        assert "timeout" == reason_for(client, *LATE)
        assert time.monotonic() - started < 2 * BATCH_TIMEOUT_S


@pytest.mark.timed
def test_control_redis_py_pipeline_has_a_timeout_per_reply(own_server: OwnServer) -> None:
    host, port = own_server.address
    client = redis.Redis(host, port, socket_timeout=BATCH_TIMEOUT_S, retry=Retry(NoBackoff(), 0))
    with client, client.pipeline(transaction=False) as pipe:
        client.ping()
        for script, keys, args in LATE:
            pipe.eval(script.source, len(keys), *keys, *args)
        started = time.monotonic()
        pipe.execute()
        assert time.monotonic() - started > 2 * BATCH_TIMEOUT_S


def test_late_reply_is_not_mistaken_for_the_next(server: OwnServer) -> None:
    with Proxy(*server.address) as proxy, client_of(behind(proxy), timeout_s=TIMEOUT_S) as client:
        patient_echo(client, "first")
        for turn in range(3):
            proxy.latency_s = NEVER_S
            assert "timeout" == reason_for(client, echo(f"late {turn}"))
            proxy.latency_s = 0.0  # what was held back goes out now
            assert b"mine %d" % turn == patient_echo(client, f"mine {turn}")


class NeverClosedConnection(ServerConnection):
    """Keeps a connection whatever happened on it."""

    def close(self) -> None:
        pass

    def _is_stale(self) -> bool:
        return False


@pytest.mark.parametrize(("kind", "expected"), [(ServerConnection, b"mine"), (NeverClosedConnection, b"late")])
def test_control_reused_connection_mixes_up_replies(
    server: OwnServer, kind: type[ServerConnection], expected: bytes
) -> None:
    with Proxy(*server.address) as proxy:
        host, port = proxy.address
        pool = redis.ConnectionPool(host=host, port=port)
        connection = kind(
            ConnectionSettings(pool, timeout_s=PATIENT_S, connect_timeout_s=PATIENT_S, adaptive=AdaptiveTimeout())
        )
        connection.receive(1, connection.send([("ECHO", "first")]))
        proxy.latency_s = NEVER_S
        sent_at = connection.send([("ECHO", "late")])
        with pytest.raises(RedisUnavailableError):
            connection.receive(1, sent_at - PATIENT_S)  # its time is over
        proxy.latency_s = 0.0
        assert [expected] == connection.receive(1, connection.send([("ECHO", "mine")]))
        ServerConnection.close(connection)


def test_interrupted_call_leaves_no_pending_reply(server: OwnServer, monkeypatch: pytest.MonkeyPatch) -> None:
    """As a signal handler does, or gevent's timeout, which are no ``Exception``."""

    class Interrupted(BaseException):
        pass

    def interrupted(*args: object, **options: object) -> bool:
        raise Interrupted

    with client_of(server.url) as client:
        client.call([echo("first")])
        with monkeypatch.context() as patch:
            patch.setattr("redis.connection.Connection.read_response", interrupted)
            with pytest.raises(Interrupted):
                client.call([echo("late")])
        assert [[b"ez:{n}:a", b"mine"]] == client.call([echo("mine")])


def test_failures_leave_no_connection_behind(own_server: OwnServer) -> None:
    with Proxy(*own_server.address) as proxy:
        with client_of(behind(proxy), timeout_s=TIMEOUT_S) as client:
            for _ in range(10):
                patient_echo(client, "a")
                proxy.latency_s = NEVER_S
                assert "timeout" == reason_for(client)
                proxy.latency_s = 0.0
            patient_echo(client, "a")
            until(lambda: 1 == len(clients(own_server)))
            [one] = clients(own_server)
            assert " name=ezthrottle " in one
        until(lambda: [] == clients(own_server))


# -- errors of the server ---------------------------------------------------------------------------------------------


def test_a_replica_is_read_only(own_server: OwnServer) -> None:
    own_server.ask("REPLICAOF", "127.0.0.1", "1")
    with client_of(own_server.url) as client:
        assert "readonly" == reason_for(client, (ADD, ["ez:{n}:a"], ["1"]))
        own_server.ask("REPLICAOF", "NO", "ONE")
        assert [1] == client.call([(ADD, ["ez:{n}:a"], ["1"])])


def test_wrong_password_is_reported_as_auth() -> None:
    with OwnServer(find_server(), password="a word/with:all@sorts") as server:
        with client_of(server.url) as client:
            assert [[b"ez:{n}:a", b"a"]] == client.call([echo("a")])
        host, port = server.address
        for secret in ("", ":wrong@", "nobody:wrong@"):
            with client_of(f"redis://{secret}{host}:{port}/0") as client:
                assert "auth" == reason_for(client)


def test_missing_script_permission_is_reported_as_auth(server: OwnServer) -> None:
    server.ask("ACL", "SETUSER", "reader", "on", ">word", "allkeys", "+@all", "-@scripting")
    host, port = server.address
    with client_of(f"redis://reader:word@{host}:{port}/0") as client:
        assert "auth" == reason_for(client)


def test_full_memory_is_reported_as_oom(own_server: OwnServer) -> None:
    with client_of(own_server.url) as client:
        own_server.ask("CONFIG", "SET", "maxmemory", "1")
        assert "oom" == reason_for(client, (ADD, ["ez:{n}:a"], ["1"]))
        own_server.ask("CONFIG", "SET", "maxmemory", "0")
        assert [1] == client.call([(ADD, ["ez:{n}:a"], ["1"])])


def test_blocking_script_is_reported_as_busy(own_server: OwnServer) -> None:
    own_server.ask("CONFIG", "SET", "busy-reply-threshold", "20")
    host, port = own_server.address
    with redis.Redis(host, port, socket_timeout=PATIENT_S) as client, client_of(own_server.url) as ours:
        ours.call([echo("a")])

        def spin() -> None:
            with pytest.raises(redis.ResponseError):
                client.eval("while true do end", 0)

        thread = threading.Thread(target=spin)
        thread.start()
        until(lambda: _is_busy(own_server))
        reason = reason_for(ours)
        own_server.ask("SCRIPT", "KILL")
        thread.join()
        assert "busy" == reason
        assert [[b"ez:{n}:a", b"b"]] == ours.call([echo("b")])


def _is_busy(server: OwnServer) -> bool:
    try:
        server.ask("PING")
    except ServerError as error:
        return "BUSY" in str(error)
    return False


@pytest.mark.parametrize(
    ("reply", "reason"),
    [
        ("LOADING Redis is loading the dataset in memory", "loading"),
        ("READONLY You can't write against a read only replica.", "readonly"),
        ("NOAUTH Authentication required.", "auth"),
        ("WRONGPASS invalid username-password pair", "auth"),
        ("NOPERM this user has no permissions", "auth"),
        ("MOVED 3999 127.0.0.1:6381", "moved"),
        ("ASK 3999 127.0.0.1:6381", "moved"),
        ("TRYAGAIN Multiple keys request during rehashing of slot", "moved"),
        ("CLUSTERDOWN Hash slot not served", "clusterdown"),
        ("MASTERDOWN Link with MASTER is down", "masterdown"),
        ("MISCONF Redis is configured to save RDB snapshots", "misconf"),
        ("NOREPLICAS Not enough good replicas to write.", "noreplicas"),
        ("OOM command not allowed when used memory > 'maxmemory'.", "oom"),
        ("WRONGTYPE Operation against a key holding the wrong kind of value", None),
        ("ERR unknown command 'EVALSHA', with args beginning with: 'x'", None),
        ("EZ a script's own", None),
    ],
)
def test_server_errors_map_to_reasons(reply: str, reason: str | None) -> None:
    assert reason == reason_of(redis.connection.DefaultParser.parse_error(reply))


# -- ways to a server -------------------------------------------------------------------------------------------------


def test_tls_works_only_with_a_trusted_certificate() -> None:
    with OwnServer(find_server(), tls=True) as server, client_of(server.url) as client:
        for turn in range(3):
            assert [[b"ez:{n}:a", b"%d" % turn]] == client.call([echo(str(turn))])
        assert 1 == len(clients(server))
        with closing(client.subscribe("ez:{n}:wake:p")) as listener:
            server.ask("PUBLISH", "ez:{n}:wake:p", "lease")
            assert _is_readable(listener)
            assert listener.messages()
        with client_of(server.url.partition("?")[0]) as stranger:  # without the CA file
            assert "other:SSLCertVerificationError" == reason_for(stranger)


def test_client_connects_through_a_unix_socket(tmp_path_factory: pytest.TempPathFactory) -> None:
    path = tmp_path_factory.mktemp("s") / "s"
    with client_of(f"unix://{path}?db=0") as client:
        assert "other:FileNotFoundError" == reason_for(client)
    with OwnServer(find_server(), options=[("unixsocket", str(path))]), client_of(f"unix://{path}?db=0") as client:
        assert [[b"ez:{n}:a", b"a"]] == client.call([echo("a")])


@pytest.mark.parametrize(
    "url", ["http://h/0", "redis://h:99999999/0", "redis://h/0?socket_timeout=soon", "redis://h/0?tiemout=1"]
)
def test_invalid_url_raises_a_config_error(url: str) -> None:
    with pytest.raises(ConfigError, match=r"^E012 redis_url") as caught:
        RedisClient(url, None, names=KeyNames("n"))
    assert url not in str(caught.value)


def test_missing_redis_py_raises_with_an_install_hint(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "redis", None)
    with pytest.raises(ConfigError, match=r'E024 redis_url \(keyword\): needs redis-py.*pip install ".*\[redis\]"'):
        RedisClient("redis://h/0", None, names=KeyNames("n"))


@pytest.mark.parametrize("options", [{}, {"decode_responses": True}, {"protocol": 2}, {"protocol": 3}])
def test_settings_of_a_user_client_are_used_without_its_pool(
    server: OwnServer, names: KeyNames, options: dict[str, Any]
) -> None:
    host, port = server.address
    client = redis.Redis(host, port, client_name="theirs", **options)
    with client, closing(RedisClient(None, client, names=names, timeout_s=PATIENT_S)) as ours:
        assert [[b"ez:{n}:a", b"a"]] == ours.call([echo("a")])
        ours.publish_status("p1", b"{}", 10.0)
        assert {"p1": b"{}"} == ours.read_statuses().rows
        with closing(ours.subscribe(names.key("wake:p"))) as listener:
            server.ask("PUBLISH", names.key("wake:p"), "lease")
            assert _is_readable(listener)
            assert listener.messages()
        # One connection, named as the client names its own, and none of the client's pool.
        until(lambda: 1 == len(clients(server)))
        assert any(" name=theirs " in line for line in clients(server))


@also_timed(2 * TIMEOUT_S)
def test_timeouts_of_a_user_client_apply_up_to_a_second(server: OwnServer, connects: list[Any], max_s: float) -> None:
    host, port = server.address
    options: dict[str, Any] = {"socket_connect_timeout": 0.3, "retry": Retry(NoBackoff(), 10)}
    with Proxy(host, port) as proxy:
        for given, used in ((0.3, 0.3), (30.0, TIMEOUT_S), (None, TIMEOUT_S)):
            client = redis.Redis(*proxy.address, socket_timeout=given, **options)
            with client, closing(RedisClient(None, client, names=KeyNames("n"), timeout_s=TIMEOUT_S)) as ours:
                patient_echo(ours, "a")
                proxy.black_hole()
                connects.clear()
                started = time.monotonic()
                with pytest.raises(RedisUnavailableError, match=r"^timeout$") as caught:
                    ours.call([echo("x")])
                assert f"within {used * 1000:.0f} ms" in caught.value.advice
                assert used * 0.9 < time.monotonic() - started < used + max_s
                assert proxy.address not in connects  # and not ten more attempts
                proxy.pass_through()
                reported = {30.0: "30.0 s", None: "not set"}.get(given)
                expected = (
                    f"socket_timeout of the client is {reported}: sharing uses a shorter one. Set it to at most 1 s"
                )
                assert ((expected,) if reported else ()) == ours.warnings


@pytest.mark.parametrize("kind", ["asyncio", "sentinel", "something"])
def test_unsupported_client_raises_a_config_error(kind: str) -> None:
    objects = {
        "asyncio": (redis.asyncio.Redis(), "synchronous"),
        "sentinel": (redis.Sentinel([("h", 1)]), "master_for"),
        "something": (object(), "RedisCluster"),
    }
    client, hint = objects[kind]
    with pytest.raises(ConfigError, match=f"^E024 redis .*{hint}"):
        RedisClient(None, client, names=KeyNames("n"))


def test_a_url_or_a_client_is_needed() -> None:
    for url, client in ((None, None), ("redis://h/0", redis.Redis())):
        with pytest.raises(ValueError, match="not both"):
            RedisClient(url, client, names=KeyNames("n"))


# -- several servers --------------------------------------------------------------------------------------------------


# A user's client with longer ones gets a warning.
LONGEST_TIMEOUTS: dict[str, Any] = {"socket_timeout": MAX_USER_TIMEOUT_S, "socket_connect_timeout": MAX_USER_TIMEOUT_S}


def test_cluster_calls_reach_their_nodes_and_follow_moved_slots() -> None:
    with redis_cluster() as cluster:
        host, port = cluster.addresses[0]
        client = redis.RedisCluster(host, port, **LONGEST_TIMEOUTS)
        names = KeyNames("n")
        keys = [names.pool(f"pool {i}", "tags") for i in range(12)]
        with closing(client), closing(RedisClient(None, client, names=names)) as ours:
            assert () == ours.warnings
            assert 3 == len({client.get_node_from_key(key).name for key in keys})
            for turn in (1, 2):
                before = cluster.calls()
                assert [turn] * 12 == ours.call([(ADD, [key], ["1"]) for key in keys])
                assert 12 == cluster.calls() - before
            ours.publish_status("p1", b"{}", 10.0)
            assert {"p1": b"{}"} == ours.read_statuses().rows

            # A message reaches the listener from every node.
            channel = names.key("wake:p")
            publish = Script("publish", "return redis.call('PUBLISH', ARGV[1], 'lease')")
            with closing(ours.subscribe(channel)) as listener:
                for key in keys:
                    ours.call([(publish, [key], [channel])])
                    assert _is_readable(listener)
                    assert listener.messages()

            # The client has a stale map of hash slots, and reloads it after one failure.
            slots = client.nodes_manager.slots_cache
            stranger = {node.name: node for nodes in slots.values() for node in nodes}
            for slot, [owner] in list(slots.items()):
                slots[slot] = [next(node for name, node in stranger.items() if name != owner.name)]
            assert "moved" == reason_for(ours, (ADD, [keys[0]], ["1"]))
            assert [3] == ours.call([(ADD, [keys[0]], ["1"])])

            lost = client.get_node_from_key(keys[0])
            [node] = [node for node in cluster.nodes if node.address[1] == lost.port]
            node.kill()
            started = time.monotonic()
            assert "refused" == reason_for(ours, *[(ADD, [key], ["1"]) for key in keys])
            assert time.monotonic() - started < 20.0


def test_client_follows_a_sentinel_failover() -> None:
    with redis_sentinel() as servers:
        sentinel = redis.Sentinel(
            servers.addresses, sentinel_kwargs={**LONGEST_TIMEOUTS, "retry": Retry(NoBackoff(), 0)}
        )
        client = sentinel.master_for(servers.service, **LONGEST_TIMEOUTS)
        with client, closing(RedisClient(None, client, names=KeyNames("n"))) as ours:
            assert () == ours.warnings
            assert [1] == ours.call([(ADD, ["ez:{n}:a"], ["1"])])
            old = servers.primary_address()
            servers.fail_over()
            reasons = set()
            counts = []

            def add() -> None:
                try:
                    counts.extend(ours.call([(ADD, ["ez:{n}:a"], ["1"])]))
                except RedisUnavailableError as error:
                    reasons.add(error.reason)

            until(lambda: counts, add)
            [count] = counts
            assert 1 <= count <= 2  # 1: the primary died before its replica had the first write
            assert old != servers.primary_address()
            assert reasons <= {"refused", "readonly", "closed", "timeout", "other:MasterNotFoundError"}


def test_sentinel_without_a_short_timeout_causes_a_warning() -> None:
    sentinel = redis.Sentinel([("h", 1), ("h", 2)], socket_timeout=0.1)
    with closing(sentinel.master_for("main", socket_connect_timeout=0.1)) as client:
        warnings = RedisClient(None, client, names=KeyNames("n")).warnings
    assert any(warning.startswith("socket_connect_timeout of the client of the Sentinels is") for warning in warnings)
    assert not any(warning.startswith("socket_timeout of the client of the Sentinels") for warning in warnings)


# -- statuses ---------------------------------------------------------------------------------------------------------


def test_statuses_are_read_until_they_expire(every_server: OwnServer, names: KeyNames) -> None:
    status = json.dumps({"slots": 8, "name": "é"}).encode()
    with client_of(every_server.url, names) as client:
        assert {} == client.read_statuses().rows
        client.publish_status("p1", status, 10.0)
        client.publish_status("p2", b"old", 10.0)
        client.publish_status("p2", b"new", 10.0)
        client.publish_status("gone", b"{}", 0.001)
        until(lambda: {"p1": status, "p2": b"new"} == client.read_statuses().rows)
        assert 3 == every_server.ask("HLEN", names.key("status"))
        started = time.monotonic()
        client.publish_status("p1", status, 10.0)  # whoever publishes clears up
        assert (
            2 == every_server.ask("HLEN", names.key("status")) == every_server.ask("ZCARD", names.key("status:expiry"))
        )
        for key in ("status", "status:expiry"):
            left_s = int(str(every_server.ask("PTTL", names.key(key)))) / 1000
            assert 59 - (time.monotonic() - started) < left_s <= 60


def test_statuses_are_bounded(every_server: OwnServer, names: KeyNames) -> None:
    with client_of(every_server.url, names) as client:
        with pytest.raises(ValueError, match="at most 65536"):
            client.publish_status("p", b"x" * 65_537, 10.0)
        every_server.ask("HSET", names.key("status"), *[word for i in range(10_000) for word in (f"p{i}", "{}")])
        with pytest.raises(BadReplyError, match="already has 10,000 statuses"):
            client.publish_status("one more", b"{}", 10.0)
        client.publish_status("p7", b"{}", 10.0)
        every_server.ask("ZADD", names.key("status:expiry"), "9e15", "p8")
        every_server.ask("HSET", names.key("status"), "p8", "x" * 70_000)
        assert {"p7": b"{}"} == client.read_statuses().rows
        every_server.ask("SET", names.key("status"), "something else")
        with pytest.raises(BadReplyError, match="status: WRONGTYPE"):
            client.read_statuses()


def test_server_info_describes_the_server(every_server: OwnServer) -> None:
    with client_of(every_server.url) as client:
        info = client.server_info()
    memory = {"maxmemory_bytes": 0, "eviction": "noeviction"}
    assert ServerInfo(info.product, info.version, "master", info.used_memory_bytes, **memory) == info
    reported = every_server.info("server")
    assert reported.get(f"{info.product}_version", reported["redis_version"]) == info.version
    assert info.used_memory_bytes > 100_000


# -- listening --------------------------------------------------------------------------------------------------------


def _is_readable(listener: Any, timeout_s: float = PATIENT_S) -> bool:
    return bool(select.select([listener], [], [], timeout_s)[0])


@pytest.mark.timed
def test_a_listener_wakes_within_20_ms(every_server: OwnServer, names: KeyNames) -> None:
    channel = names.key("wake:p")
    delays = []
    with client_of(every_server.url, names) as client, closing(client.subscribe(channel)) as listener:
        assert not _is_readable(listener, 0.0)
        assert not listener.messages()
        publish = Script("publish", "redis.call('PUBLISH', ARGV[1], 'lease') return redis.call('TIME')")
        for _ in range(20):
            started = time.monotonic()
            client.call([(publish, [names.key("a")], [channel])])
            assert _is_readable(listener, 1.0)
            delays.append(time.monotonic() - started)
            assert listener.messages()
            assert not listener.messages()
    assert sorted(delays)[-3] < 0.02  # two may meet a busy machine


def test_listener_reads_all_messages_of_only_its_channel(server: OwnServer, names: KeyNames) -> None:
    with client_of(server.url, names) as client, closing(client.subscribe(names.key("wake:p"))) as listener:
        server.ask("PUBLISH", names.key("wake:other"), "lease")
        assert not _is_readable(listener, 0.05)
        for _ in range(100):
            server.ask("PUBLISH", names.key("wake:p"), "lease")
        assert _is_readable(listener)
        drains = 0
        while _is_readable(listener, 0.05):  # the last one may arrive after whoever published it was answered
            assert listener.messages()
            drains += 1
        assert drains <= 2


def test_a_listener_notices_that_the_server_was_killed(own_server: OwnServer) -> None:
    with client_of(own_server.url) as client, closing(client.subscribe("wake")) as listener:
        assert listener.fileno() >= 0
        own_server.kill()
        assert _is_readable(listener)
        with pytest.raises(RedisUnavailableError, match=r"^closed$"):
            listener.messages()
        with pytest.raises(RedisUnavailableError, match=r"^closed$"):
            listener.messages()
        assert -1 == listener.fileno()
        with pytest.raises(RedisUnavailableError, match=r"^refused$"):
            client.subscribe("wake")


def test_missing_channel_permission_is_reported_as_auth(server: OwnServer) -> None:
    server.ask("ACL", "SETUSER", "blocked", "on", ">word", "allkeys", "resetchannels", "+@all")
    host, port = server.address
    with (
        client_of(f"redis://blocked:word@{host}:{port}/0") as client,
        pytest.raises(RedisUnavailableError, match=r"^auth$"),
    ):
        client.subscribe("wake")


# -- forks and secrets ------------------------------------------------------------------------------------------------

FORKS = """
import os, sys, traceback
from ezthrottle_provider.redis_client.client import RedisClient
from ezthrottle_provider.redis_client.key_names import KeyNames
from ezthrottle_provider.redis_client.scripts import Script
ECHO = Script("echo", "return ARGV[1]")
ours = RedisClient(sys.argv[1], None, names=KeyNames("n"), timeout_s=30.0, connect_timeout_s=30.0)
listener = ours.subscribe("wake")
def ask(text):
    assert [text.encode()] == ours.call([(ECHO, ["a"], [text])]), text
ask("parent")
for child in ("drops", "closes", "uses"):
    pid = os.fork()
    if pid == 0:
        code = 1
        try:
            if child == "uses":
                for i in range(200):
                    ask(f"child {i}")
            elif child == "closes":
                ours.close()
                listener.close()
            else:
                del ours, listener
            code = 0
        except BaseException:
            traceback.print_exc()
        os._exit(code)
    if child != "uses":
        for i in range(200):
            ask(f"parent {i}")
    assert os.waitpid(pid, 0)[1] == 0
    ask("parent")
    assert [] == listener.messages()
print("unharmed")
"""


@pytest.mark.skipif(not hasattr(os, "fork"), reason="there is no fork here")
def test_forked_child_does_not_disturb_the_parents_connections(own_server: OwnServer) -> None:
    before = int(own_server.info("stats")["total_connections_received"])
    done = subprocess.run([sys.executable, "-c", FORKS, own_server.url], capture_output=True, text=True, timeout=60)
    assert ("unharmed\n", "", 0) == (done.stdout, done.stderr, done.returncode)
    # The parent's two, and the one of the child that went on; each INFO of ours is one more.
    assert 3 + 1 == int(own_server.info("stats")["total_connections_received"]) - before


GEVENT = """
from gevent import monkey
monkey.patch_all()
import gevent, sys
from ezthrottle_provider.redis_client.client import RedisClient
from ezthrottle_provider.redis_client.key_names import KeyNames
from ezthrottle_provider.redis_client.scripts import Script
ECHO = Script("echo", "return ARGV[1]")
WORK = Script("work", sys.argv[2])
ours = RedisClient(sys.argv[1], None, names=KeyNames("n"), timeout_s=2.0, connect_timeout_s=2.0)
ticks = []
def tick():
    while True:
        ticks.append(1)
        gevent.sleep(0.01)
gevent.spawn(tick)
ours.call([(ECHO, ["a"], ["first"])])
before = len(ticks)
assert [b"slow"] == ours.call([(WORK, ["a"], ["200", "slow"])])
assert len(ticks) - before >= 5, "nobody else ran meanwhile"
try:
    with gevent.Timeout(0.05):
        ours.call([(WORK, ["a"], ["200", "late"])])
except gevent.Timeout:
    assert [b"mine"] == ours.call([(ECHO, ["a"], ["mine"])])
    print("unharmed")
ours.close()
"""


@pytest.mark.extended
def test_call_yields_to_other_greenlets(own_server: OwnServer) -> None:
    pytest.importorskip("gevent")
    command = [sys.executable, "-c", GEVENT, own_server.url, WORK.source]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert ("unharmed\n", 0) == (done.stdout, done.returncode), done.stderr


def test_errors_and_logs_contain_no_secrets(own_server: OwnServer, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG)
    host, port = own_server.address
    reported: list[str] = []
    secret = "pa55-of-ours"
    account = "c/acme-customer"
    for url in (
        f"redis://user-name:{secret}@{host}:{port}/0",  # wrong
        f"redis://user-name:{secret}@{host}:1/0",  # refused
        f"redis://user-name:{secret}@no-such-host.invalid:{port}/0",
        f"redis://{host}:{port}/0",
    ):
        with client_of(url) as client:
            reported += [repr(client), str(client.warnings), repr(client._settings)]
            key = f"ez:{{n}}:quota:{account}"
            own_server.ask("SET", key, "text")
            for request in (
                echo("x", key),
                (ADD, [key], ["1"]),
                (Script("no", "return nosuch(ARGV)"), [key], [account]),
            ):
                try:
                    client.call([request])
                except (RedisUnavailableError, BadReplyError) as error:
                    reported += [repr(error), str(error), "".join(traceback.format_exception(error))]
    reported += [record.getMessage() for record in caplog.records if record.name.startswith("ezthrottle")]
    text = "\n".join(reported)
    assert "auth" in text and "refused" in text and "BadReplyError" in text
    for word in (secret, "user-name", "no-such-host", account, f"{host}:"):
        assert word not in text
    # The debug log of redis-py may name a host, but no password.
    assert secret not in caplog.text
