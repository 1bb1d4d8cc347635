"""A Redis with a limited ACL, high latency, full memory or several nodes: sharing works, or the cause is reported."""

import json
import logging
import re
import threading
import time
from contextlib import closing, suppress
from pathlib import Path

import pytest
import redis

from ezthrottle_provider import EZThrottle
from ezthrottle_provider.cli.doctor import _check_sharing
from ezthrottle_provider.errors import StoreError
from ezthrottle_provider.redis_client import server_connection
from ezthrottle_provider.redis_client.client import RedisClient
from ezthrottle_provider.redis_client.cluster import find_cluster
from ezthrottle_provider.redis_client.errors import RedisUnavailableError
from ezthrottle_provider.redis_client.key_names import KeyNames
from ezthrottle_provider.redis_client.scripts import Script
from ezthrottle_provider.redis_client.server_connection import AdaptiveTimeout
from ezthrottle_provider.sharing.process_status import parse_statuses
from testsupport.helpers import until
from testsupport.redis_servers import OwnServer, Proxy, find_server, redis_cluster
from testsupport.redis_servers.certificates import Certificate
from testsupport.sharing.status import SECRET, Process, overview_of, run

ONE = Script("one", "return 1")
MANUAL = Path(__file__).resolve().parents[2] / "docs" / "reference" / "redis.md"


def user(server, rules):
    server.ask("ACL", "SETUSER", "shop", "reset", "on", ">word", *rules.split())
    return server.url.replace("redis://", "redis://shop:word@")


def status_as(url, monkeypatch, *options):
    monkeypatch.setenv("STORE", url)
    return run("status", "--redis-url", "env:STORE", "--namespace", "shop", *options)


def doctor_finding(url, folder, monkeypatch):
    monkeypatch.setenv("STORE", url)
    file = folder / "ezthrottle.toml"
    file.write_text(f'[inbound]\nredis_url = "env:STORE"\nnamespace = "shop"\nsecret = "{SECRET}"\n')
    return next(_check_sharing(str(file)))


def share_a_total(server, url):
    """Let one process fill a total and another ask for a slot; return when they have agreed."""
    options = {"redis_url": url, "max_concurrent_total": 3}
    with Process(server, "shop", **options) as one, Process(server, "shop", **options) as other:
        one.request("free-a")
        until(lambda: one.state.shares.pool_leases["default"].held)
        for _ in range(4):
            other.request("free-b")
        until(lambda: one.state.processes == 2 and other.state.shares.pool_leases["default"].held)
        assert not one.state.alone
        assert not other.state.alone


@pytest.mark.slow
@pytest.mark.parametrize("rules", ["-info", "-client", "-@dangerous -@connection", "resetchannels"])
def test_sharing_works_without_optional_permissions(own_server, rules, caplog, monkeypatch):
    url = user(own_server, f"~* &* +@all {rules}")
    share_a_total(own_server, url)
    assert "sharing lost" not in caplog.text
    assert 2 != status_as(url, monkeypatch).exit_code


@pytest.mark.slow
def test_log_status_and_doctor_report_a_missing_channel_permission(own_server, caplog, monkeypatch, tmp_path):
    url = user(own_server, "~* +@all")
    advice = "no permission for our channels; add &ez:{shop}* &ez:{shop/* to its ACL"
    with Process(own_server, "shop", redis_url=url):
        until(lambda: advice in " ".join(overview_of(own_server, "shop").notes))
        assert advice in " ".join(json.loads(status_as(url, monkeypatch, "--json").output)["notes"])
        found = doctor_finding(url, tmp_path, monkeypatch)
    assert ("doubt", True) == (found.verdict, advice in found.text)
    assert 1 == caplog.text.count(advice)


@pytest.mark.slow
def test_log_status_and_doctor_report_full_memory(own_server, caplog, monkeypatch, tmp_path):
    own_server.ask("CONFIG", "SET", "maxmemory", "1")
    advice = "memory is full; raise maxmemory"
    with Process(own_server, "shop"):
        until(lambda: advice in caplog.text)
    reported = status_as(own_server.url, monkeypatch, "--json")
    assert (1, True) == (reported.exit_code, advice in reported.output)
    found = doctor_finding(own_server.url, tmp_path, monkeypatch)
    assert ("problem", True) == (found.verdict, advice in found.text)


@pytest.mark.parametrize(
    ("rules", "script", "lacks"),
    [
        ("~other +@all", "return 1", "~ez:{shop}* ~ez:{shop/*"),
        ("~* +@all -evalsha", "return 1", "+evalsha"),
        ("~* +@all -time", "return redis.call('TIME')", "+time"),
        ("~* +@all", "return redis.call('PUBLISH', 'a', 'b')", "&ez:{shop}* &ez:{shop/*"),
    ],
)
def test_suggested_acl_rule_fixes_the_error(every_server, rules, script, lacks):
    call = Script("any", script.replace("'a'", "KEYS[1]")), ["ez:{shop/default}:a"], []
    with closing(RedisClient(user(every_server, rules), None, names=KeyNames("shop"), timeout_s=1.0)) as client:
        with pytest.raises(RedisUnavailableError) as caught:
            client.call([call])
        assert lacks in caught.value.advice
        every_server.ask("ACL", "SETUSER", "shop", *caught.value.missing_acl.split())
        client.call([call])
    every_server.ask("ACL", "DELUSER", "shop")


def job_through(url, closed_url):
    client = EZThrottle(store=url, namespace="shop", encryption_key=SECRET, allow_private=True)
    with closing(client):
        job = client.submit_job(url=closed_url, retry_policy={"max_retries": 0})
        assert "connection_failed" == client.wait(job["job_id"], 30).reason


@pytest.mark.slow
@pytest.mark.skipif(not MANUAL.exists(), reason="the documents are not part of the wheel")
def test_documented_acl_allows_jobs_and_outbound_rate_limits(own_server, closed_url):
    [rules] = re.findall(r"^ACL SETUSER shop on >PASSWORD (.*)$", MANUAL.read_text(encoding="utf-8"), re.MULTILINE)
    url = user(own_server, rules)
    job_through(url, closed_url)
    with closing(RedisClient(url, None, names=KeyNames("outbound"), timeout_s=1.0)) as client:
        assert [1] == client.call([(ONE, [KeyNames("outbound").key("pace:a")], [])])


@pytest.mark.slow
def test_jobs_run_without_info_and_are_refused_without_channels(own_server, closed_url, caplog):
    with caplog.at_level(logging.WARNING):
        job_through(user(own_server, "~* &* +@all -@dangerous"), closed_url)
    assert "does not allow INFO" in caplog.text
    before = set(threading.enumerate())
    with pytest.raises(StoreError, match="no permission for our channels"):
        job_through(user(own_server, "~* +@all"), closed_url)
    assert "ezthrottle-engine" not in [thread.name for thread in set(threading.enumerate()) - before]


@pytest.mark.slow
def test_client_connects_through_any_cluster_node():
    names = KeyNames("shop")
    calls = [(ONE, [names.pool(str(pool), "a")], []) for pool in range(12)]
    with redis_cluster(3) as cluster:
        for node in cluster.nodes:
            with closing(RedisClient(node.url, None, names=names, timeout_s=1.0)) as client:
                assert [1] * 12 == client.call(calls)


@pytest.mark.slow
def test_sharing_works_with_high_latency(own_server):
    with Proxy(*own_server.address, latency_s=0.06) as proxy:
        url = f"redis://127.0.0.1:{proxy.address[1]}/0"
        share_a_total(own_server, url)
        with closing(RedisClient(url, None, names=KeyNames("n"), timeout_s=0.02)) as control:
            with pytest.raises(RedisUnavailableError) as caught:
                control.call([(ONE, ["a"], [])])
            assert "no response within 20 ms" in caught.value.advice


def test_timeout_follows_the_slowest_recent_reply():
    timeout = AdaptiveTimeout()
    seen = []
    for now, took_s in ((0, 0.001), (1, 0.06), (2, 0.001), (200, 0.001), (201, 5.0)):
        timeout.record_reply(now, took_s)
        seen.append(round(timeout.timeout_s, 2))
    assert [0.05, 0.18, 0.18, 0.05, 0.4] == seen


@pytest.mark.parametrize(("late_s", "outcome"), [(server_connection._MAX_OVERSLEEP_S, [1]), (10.0, "timeout")])
def test_timeout_is_extended_when_the_process_oversleeps(own_server, monkeypatch, late_s, outcome):
    with closing(RedisClient(own_server.url, None, names=KeyNames("n"), timeout_s=0.2)) as client:
        client.call([(ONE, ["a"], [])])
        connection = client._connections[""]._connection
        can_read = connection.can_read

        def late(timeout=0):
            """The whole machine stands still during the wait, and Redis runs only after this process."""
            if not timeout:
                return can_read(0)
            if timeout < 0.1:
                own_server.resume()
                return can_read(5.0)
            time.sleep(timeout + 0.02)
            return False

        monkeypatch.setattr(server_connection, "_MAX_OVERSLEEP_S", late_s)
        monkeypatch.setattr(connection, "can_read", late)
        own_server.pause()
        try:
            assert outcome == client.call([(ONE, ["a"], [])])
        except RedisUnavailableError as error:
            assert outcome == error.reason  # noqa: PT017 - the control
        finally:
            own_server.resume()


@pytest.mark.slow
def test_detailed_status_is_published_only_while_watched(own_server):
    names = KeyNames("shop")
    with Process(own_server, "shop") as process, closing(RedisClient(own_server.url, None, names=names)) as client:
        for number in range(50):
            process.request(f"free-{number}")
        until(lambda: any(one.waiting for one in parse_statuses(client.read_statuses().rows)))
        [brief] = client.read_statuses().rows.values()
        assert 50 == len(overview_of(own_server, "shop").customers)
        [whole] = client.read_statuses().rows.values()
        assert len(brief) < len(whole) / 8
        own_server.ask("DEL", names.key("watched"))
        until(lambda: all(one.is_brief for one in parse_statuses(client.read_statuses().rows)))


def test_the_advice_for_a_full_server_names_its_limit_on_connections(own_server):
    with redis.Redis.from_url(own_server.url) as other:
        other.config_set("maxclients", 1)
        client = RedisClient(own_server.url, None, names=KeyNames("app"))
        with closing(client), pytest.raises(RedisUnavailableError) as raised:
            client.read_statuses()
    assert "maxclients" in raised.value.advice


def answers(client):
    with suppress(RedisUnavailableError):
        return [1] == client.call([(ONE, ["ez:{shop}:a"], [])])


def node_without_the_keys(cluster):
    return cluster.nodes[(cluster.nodes[0].ask("CLUSTER", "KEYSLOT", "shop") * 2 // 16_384 + 1) % 2]


@pytest.mark.slow
def test_client_follows_the_failover_of_the_node_in_its_url():
    options = [("cluster-enabled", "yes"), ("cluster-announce-ip", "127.0.0.1"), ("repl-diskless-sync-delay", "0")]
    with redis_cluster(1) as cluster, OwnServer(find_server(), options=options) as replica:
        [primary] = cluster.nodes
        replica.ask("CLUSTER", "MEET", *map(str, primary.address))
        until(lambda: "cluster_state:ok" in replica.ask("CLUSTER", "INFO"))
        replica.ask("CLUSTER", "REPLICATE", primary.ask("CLUSTER", "MYID"))
        until(lambda: primary.ask("INCR", "a") and len(primary.ask("CLUSTER", "SLOTS")[0]) == 4)

        with closing(RedisClient(primary.url, None, names=KeyNames("shop"), timeout_s=1.0)) as client:
            assert answers(client)
            primary.kill()
            replica.ask("CLUSTER", "FAILOVER", "TAKEOVER")
            until(lambda: answers(client))


@pytest.mark.slow
def test_client_returns_to_its_url_when_all_nodes_have_moved(monkeypatch):
    with redis_cluster(2) as old, redis_cluster(2) as new, Proxy(*node_without_the_keys(old).address) as service:
        url = "redis://{}:{}".format(*service.address)
        with closing(RedisClient(url, None, names=KeyNames("shop"), timeout_s=1.0)) as client:
            assert answers(client)
            monkeypatch.setattr(service, "_server_address", node_without_the_keys(new).address)
            for node in old.nodes:
                node.kill()
            until(lambda: answers(client))


@pytest.mark.slow
def test_the_manuals_acl_works_on_a_cluster_and_a_missing_rule_is_named():
    rules = MANUAL.read_text().partition(">PASSWORD")[2].splitlines()[0]
    with redis_cluster(2) as cluster:
        for given in (rules.replace("+cluster|slots", ""), rules):
            urls = {node: user(node, given) for node in cluster.nodes}
            url = urls[node_without_the_keys(cluster)]
            with closing(RedisClient(url, None, names=KeyNames("shop"), timeout_s=1.0)) as client:
                if given == rules:
                    assert answers(client)
                    continue
                with pytest.raises(RedisUnavailableError) as caught:
                    client.call([(ONE, ["ez:{shop}:a"], [])])
                assert "+cluster|slots" == caught.value.missing_acl


@pytest.mark.slow
def test_an_untrusted_certificate_of_a_cluster_is_named(own_server, tmp_path):
    proxy = Proxy(*own_server.address, certificate=Certificate.make(tmp_path))
    with proxy, pytest.raises(RedisUnavailableError) as caught:
        find_cluster(f"rediss://localhost:{proxy.address[1]}", timeout_s=5.0)
    assert "certificate is not trusted" in caught.value.advice
