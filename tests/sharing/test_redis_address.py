"""Apps on one machine that use different data in Redis have different files, so each has its own off switch."""

from contextlib import closing

import pytest
import redis
import redis.asyncio
from click.testing import CliRunner

from ezthrottle_provider import Provider
from ezthrottle_provider.cli import main
from ezthrottle_provider.config import load
from ezthrottle_provider.internal.app_identity import digest
from ezthrottle_provider.sharing.local_app import LocalApp
from testsupport.redis_servers import redis_cluster

SECRET = "s" * 32


def app_of(store):
    if isinstance(store, str):
        return LocalApp(load(redis_url=store, secret=SECRET, namespace="shop"))
    return LocalApp(load(namespace="shop"), redis=store)


def sentinel(*ports, service="main", **options):
    return redis.Sentinel([("127.0.0.1", port) for port in ports]).master_for(service, **options)


@pytest.mark.unit
@pytest.mark.parametrize(
    ("one", "other"),
    [
        ("redis://127.0.0.1/1", "redis://127.0.0.1/2"),
        ("redis://127.0.0.1?db=1", "redis://127.0.0.1?db=2"),
        ("rediss://127.0.0.1/0", "rediss://127.0.0.1/0?db=2"),
        ("unix:///run/redis.sock", "unix:///run/redis.sock?db=1"),
        ("redis://staging:pw@127.0.0.1", "redis://production:pw@127.0.0.1"),
        ("unix:///run/redis.sock?username=a", "unix:///run/redis.sock?username=b"),
        (redis.Redis(db=1), redis.Redis(db=2)),
        (redis.Redis(port=1), redis.Redis(port=2)),
        (redis.Redis("127.0.0.1"), redis.Redis("127.0.0.2")),
        (redis.Redis(username="a"), redis.Redis(username="b")),
        (redis.Redis(unix_socket_path="/run/a.sock"), redis.Redis(unix_socket_path="/run/b.sock")),
        (redis.asyncio.Redis(db=1), redis.asyncio.Redis(db=2)),
        (sentinel(1), sentinel(2)),
        (sentinel(1), sentinel(1, service="other")),
        (sentinel(1), sentinel(1, db=1)),
    ],
)
def test_apps_with_different_data_have_different_files(one, other):
    assert app_of(one).own() != app_of(other).own()
    assert app_of(one).measurements(".metrics") != app_of(other).measurements(".metrics")


@pytest.mark.unit
@pytest.mark.parametrize(
    ("one", "other"),
    [
        ("redis://:old@127.0.0.1/1", "redis://default:new@127.0.0.1/1?socket_timeout=1"),
        ("redis://127.0.0.1/1", "redis://127.0.0.1?db=1&password=pw"),
        ("unix:///run/redis.sock", "unix:///run/redis.sock?db=0"),
        ("redis://127.0.0.1:1/2", redis.Redis("127.0.0.1", 1, db=2, password="pw")),
        (sentinel(1, 2, password="old"), sentinel(2, 1, password="new")),
    ],
)
def test_passwords_and_options_do_not_change_the_files(one, other):
    assert app_of(one).own() == app_of(other).own()


@pytest.mark.unit
def test_the_counters_of_an_app_with_a_plain_url_stay_in_their_file():
    name = app_of("redis://:pw@127.0.0.1:1/2").measurements(".metrics").name
    assert name.startswith(f"ezthrottle-shop-{digest('redis://127.0.0.1:1/2', size=4)}-")


@pytest.mark.slow
def test_clients_of_different_clusters_have_different_files():
    with redis_cluster() as first, redis_cluster() as second:
        clients = [redis.RedisCluster.from_url(cluster.url) for cluster in (first, first, second)]
        one, same, other = (app_of(client).own() for client in clients)
        for client in clients:
            client.close()
    assert one == same != other


@pytest.mark.parametrize("way", ["command", "provider with a URL", "provider with a client"])
def test_off_reaches_only_the_app_with_that_database(way, state_dir, free_port):
    def start(db):
        # Redis is down, so only the files carry the switch.
        if way == "provider with a client":
            return Provider(redis=redis.Redis("127.0.0.1", free_port, db), secret=SECRET)
        return Provider(redis_url=f"redis://127.0.0.1:{free_port}" + (f"?db={db}" if db else ""), secret=SECRET)

    with closing(start(1)) as staging, closing(start(0)) as production:
        if way == "command":
            CliRunner().invoke(main, ["off", "--redis-url", staging.config.redis_url])
        else:
            staging.off()
        with closing(start(1)) as later_staging, closing(start(0)) as later_production:
            apps = (staging, later_staging, production, later_production)
            for app in apps:
                app.runtime.controls.switch.read()
            assert [True, True, False, False] == [app.runtime.current.is_off for app in apps]
