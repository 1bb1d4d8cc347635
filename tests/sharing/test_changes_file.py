"""Without Redis, pauses and limits reach all processes of an app on the machine, and no other app or test."""

import os
import shlex
import stat
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from click.testing import CliRunner

from ezthrottle_provider import Provider
from ezthrottle_provider.cli import main
from ezthrottle_provider.inbound import worker_secret
from ezthrottle_provider.inbound.naming import commands_for
from ezthrottle_provider.inbound.servers.detection import HostServer
from ezthrottle_provider.sharing import control_changes
from ezthrottle_provider.sharing.control_changes import Changes, ChangesFile, Edits
from ezthrottle_provider.sharing.local_app import LocalApp
from testsupport.dashboard.shop import SERVERS, ask, ask_all_workers, shop
from testsupport.helpers import until
from testsupport.marks import extended_except

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _own_folders(state_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def worker(**options: object) -> Provider:
    """Return a provider that has found its server, and has had a request."""
    provider = Provider(**options)
    provider.runtime.hosting.server = HostServer("a server", None)
    provider.runtime.controls.files._sync(0.0)
    return provider


def changes_of(provider: Provider) -> tuple[set[str], dict[str, str]]:
    provider.runtime.controls.files._sync(0.0)
    return set(provider.runtime.current.paused), dict(provider.runtime.controls.overrides.descriptions)


def run(*arguments: str) -> tuple[int, str]:
    result = CliRunner().invoke(main, arguments)
    return result.exit_code, result.output


def test_changes_reach_other_and_later_workers_add_up_and_end() -> None:
    one, other = worker(), worker()
    one.pause("acme")
    one.limit("ben", rps=5)
    other.limit("ben", weight=2)
    assert 3 * [({"id:acme"}, {"ben": "rps = 5, weight = 2"})] == [changes_of(each) for each in (one, other, worker())]

    other.resume("acme")
    other.limit("ben")
    assert (set(), {}) == changes_of(one)


def test_a_reload_ends_the_limits_in_all_workers_and_keeps_the_pauses() -> None:
    one, other = worker(), worker()
    one.pause("acme")
    one.limit("ben", rps=5)
    one.reload()
    assert ({"id:acme"}, {}) == changes_of(other)


def test_a_pause_in_a_test_leaves_nothing_for_the_next(state_dir: Path) -> None:
    provider = Provider()
    provider.pause("acme")
    assert ({"id:acme"}, set()) == (changes_of(provider)[0], changes_of(Provider())[0])
    assert [] == list(state_dir.glob("*.changes"))


def test_a_script_reaches_the_running_app() -> None:
    app = worker()
    Provider().pause("acme")
    assert {"id:acme"} == changes_of(app)[0]
    Provider().resume("acme")
    assert set() == changes_of(app)[0]


@pytest.mark.parametrize(("options", "expected"), [({}, set()), ({"namespace": "shop"}, {"id:4"})])
def test_an_app_in_another_directory_shares_pauses_only_by_name(monkeypatch, state_dir, options, expected) -> None:
    app = worker(**options)
    monkeypatch.chdir(state_dir)
    worker(**options).pause("4")
    assert expected == changes_of(app)[0]


def test_simultaneous_changes_are_all_kept() -> None:
    def pause(number: int) -> None:
        ChangesFile(LocalApp(config).own()).change(Edits().with_pause(f"id:{number}", paused=True))

    config = Provider().config
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(pause, range(24)))
    assert 24 == len(ChangesFile(LocalApp(config).own()).read().paused)


def test_the_file_is_private_and_expires_a_day_after_the_last_worker() -> None:
    app = worker()
    app.pause("anna@example.com")
    path = ChangesFile(LocalApp(app.config).own()).path
    assert 0o600 == stat.S_IMODE(path.stat().st_mode)
    os.utime(path, (0, time.time() - 25 * 3600))
    assert set() == changes_of(worker())[0]


@pytest.mark.parametrize("content", [b"", b"\xff", b'{"paused": 1}', b"[]"])
def test_a_damaged_file_pauses_nobody_and_is_replaced(content: bytes) -> None:
    app = worker()
    ChangesFile(LocalApp(app.config).own()).path.write_bytes(content)
    assert (set(), {}) == changes_of(app)
    app.pause("acme")
    assert {"id:acme"} == changes_of(worker())[0]


def test_the_file_of_another_user_is_neither_read_nor_changed() -> None:
    file = ChangesFile(LocalApp(Provider().config).own()._replace(user=os.geteuid() + 1))
    file.path.write_text('{"paused": ["id:acme"]}')
    assert Changes() == file.read()
    with pytest.raises(PermissionError):
        file.change(Edits().with_pause("id:ben", paused=True))


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file away")
def test_root_changes_the_file_of_the_user_that_runs_the_app() -> None:
    app = worker()  # its lock on the file ends when it is collected
    files = LocalApp(app.config).own()
    other = files._replace(user=4321)
    os.chown(files.path(".0.worker").rename(other.path(".0.worker")), 4321, -1)
    assert 0 == run("pause", "acme")[0]
    assert {"id:acme"} == ChangesFile(other).read().paused


def test_a_change_that_cannot_be_stored_applies_here_and_says_so(tmp_path: Path, caplog) -> None:
    (tmp_path / "file").touch()
    app = worker(state_dir=str(tmp_path / "file" / "folder"))
    app.pause("ip:192.0.2.7")
    assert {"ip:192.0.2.7"} == changes_of(app)[0]
    assert 1 == sum("apply to this process only: set state_dir" in line for line in caplog.messages)


def test_pauses_beyond_the_bound_stay_in_their_process(monkeypatch, caplog) -> None:
    monkeypatch.setattr(control_changes, "MAX_CHANGES", 2)
    one, other = worker(), worker()
    for name in "abc":
        one.pause(name)
    assert ({"id:a", "id:b", "id:c"}, {"id:a", "id:b"}) == (changes_of(one)[0], changes_of(other)[0])
    assert "paused or limited already" in caplog.text


@pytest.mark.parametrize(("workers", "are_equal"), [(2, True), (1, False)])
def test_workers_without_a_secret_know_a_key_by_one_account(monkeypatch, workers: int, are_equal: bool) -> None:
    monkeypatch.setattr(worker_secret, "detect_process_count", lambda: workers)
    one, other = (
        Provider(trust_keys=True).runtime.identity.directory.lookup(b"key", "192.0.2.7").account for _ in range(2)
    )
    assert are_equal == (one == other)


def test_workers_without_a_secret_hash_an_unknown_key_alike(monkeypatch) -> None:
    monkeypatch.setattr(worker_secret, "detect_process_count", lambda: 2)
    assert 1 == len({Provider().runtime.identity.directory.lookup(b"key", "192.0.2.7").key for _ in range(2)})


@pytest.mark.parametrize("options", [{}, {"namespace": "shop"}, {"state_dir": "my state"}], ids=str)
def test_the_commands_that_the_dashboard_shows_reach_the_app(options: dict) -> None:
    def paste(line: str) -> int:
        variables, _, arguments = line.rpartition("ezthrottle ")
        environment = dict(word.split("=", 1) for word in shlex.split(variables))
        return CliRunner().invoke(main, shlex.split(arguments), env=environment).exit_code

    app = worker(**options)
    commands = commands_for(app.config)
    assert (0, 0) == (paste(commands.pause("id:acme")), paste(commands.limit("ip:192.0.2.7")))
    assert ({"id:acme"}, {"ip:192.0.2.7": "max_concurrent = 2"}) == changes_of(app)
    assert 0 == paste(commands.resume("id:acme"))
    assert set() == changes_of(app)[0]


def test_the_commands_reach_an_app_through_redis(store_server) -> None:
    namespace = store_server.fresh_namespace()
    app = Provider(redis_url=store_server.url, namespace=namespace, secret="s" * 32)
    where = ("--redis-url", store_server.url, "--namespace", namespace)
    for command in ("pause acme", "limit ben --rps 5", "limit ben --weight 2"):
        assert 0 == run(*command.split(), *where)[0]
    app.runtime.redis.sync_changes()
    assert ({"id:acme"}, {"ben": "rps = 5, weight = 2"}) == changes_of(app)

    for command in ("resume acme", "limit ben --undo"):
        assert 0 == run(*command.split(), *where)[0]
    app.runtime.redis.sync_changes()
    assert (set(), {}) == changes_of(app)


def test_a_command_in_another_directory_finds_the_only_app_and_does_not_guess(monkeypatch, state_dir, tmp_path) -> None:
    app = worker()
    monkeypatch.chdir(state_dir)
    assert 0 == run("pause", "acme")[0]

    other = worker()
    monkeypatch.chdir(tmp_path.parent)
    code, output = run("pause", "ben")
    assert (2, True) == (code, "several apps" in output)
    assert [{"id:acme"}, set()] == [changes_of(one)[0] for one in (app, other)]


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (["pause", "acme"], "there are no processes"),
        (["pause", ""], "no customer has this id"),
        (["pause", "user 4"], "pass the id: 4"),
        (["limit", "acme"], "pass either --undo"),
        (["limit", "acme", "--rps", "-1"], "--rps"),
        (["limit", "tier:free", "--rps", "1"], "set in the config"),
    ],
)
def test_a_command_without_effect_fails_and_says_why(arguments: list[str], expected: str) -> None:
    code, output = run(*arguments)
    assert (2, True) == (code, expected in output)


def test_forget_deletes_a_customer_from_the_file() -> None:
    app = worker()
    app.pause("acme")
    app.limit("acme", rps=1)
    assert 0 == run("forget", "acme")[0]
    assert Changes() == ChangesFile(LocalApp(app.config).own()).read()


@pytest.mark.timed
@pytest.mark.parametrize("server", SERVERS)
def test_a_command_stops_the_very_next_request_in_workers_that_were_idle(server: str, tmp_path: Path) -> None:
    with shop(server, tmp_path) as (_, port):
        assert {200} == ask_all_workers(port, "acme")
        assert 0 == run("pause", "acme")[0]
        time.sleep(2.0)
        assert {429} == ask_all_workers(port, "acme")


@pytest.mark.parametrize("server", extended_except(SERVERS, "FairWorker"))
def test_workers_that_start_later_serve_no_request_of_a_paused_customer(server: str, tmp_path: Path) -> None:
    worker().pause("acme")
    with shop(server, tmp_path) as (_, port):
        assert {429} == ask_all_workers(port, "acme")
        assert 0 == run("resume", "acme")[0]
        until(lambda: {200} == ask_all_workers(port, "acme"))


@pytest.mark.timed
def test_fair_worker_applies_a_limit_to_the_whole_server(tmp_path: Path) -> None:
    def seconds_for_twenty() -> float:
        began = time.monotonic()
        with ThreadPoolExecutor(20) as threads:
            assert {200} == {status for status, _ in threads.map(lambda _: ask(port, "acme"), range(20))}
        return time.monotonic() - began

    with shop("FairWorker", tmp_path) as (_, port):
        ask_all_workers(port, "acme")
        assert seconds_for_twenty() < 1.5
        assert 0 == run("limit", "acme", "--rps", "8")[0]
        time.sleep(2.0)
        assert seconds_for_twenty() > 2.0
