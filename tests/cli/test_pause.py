"""``pause``, ``limit`` and ``resume`` say when they miss their customer, and ``status`` shows their changes."""

import asyncio
import json
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from ezthrottle_provider import Customer, Provider
from ezthrottle_provider.inbound.servers.detection import HostServer
from ezthrottle_provider.redis_client.key_names import KeyNames
from ezthrottle_provider.sharing import customer_lookup
from testsupport.helpers import until
from testsupport.redis_servers import RedisServer
from testsupport.sharing.status import SECRET, Process, overview_of, run

pytestmark = pytest.mark.slow

CUSTOMERS = {"a": Customer("org-1", name="acme"), "b": Customer("org-2", name="org-1")}


class App(NamedTuple):
    provider: Provider
    options: tuple[str, ...]

    def run(self, command: str, exit_code: int = 0) -> str:
        result = run(*command.split(), *self.options)
        assert exit_code == result.exit_code, result.output
        return result.output

    def paste(self, output: str) -> None:
        """Run the command that a warning has suggested."""
        program, *arguments = shlex.split(output.rpartition("Run `")[2].partition("`")[0])
        result = run(*arguments)
        assert ("ezthrottle", 0, False) == (program, result.exit_code, "Warning" in result.output)


@pytest.fixture(autouse=True)
def _own_folders(state_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def start_request(provider: Provider, key: str) -> None:
    scope = {"type": "http", "headers": [(b"x-api-key", key.encode())], "client": ("10.1.1.1", 1)}
    caller = asyncio.run(provider.runtime.identity.resolve(scope))
    provider.runtime.gate.acquire(provider.runtime.gate.clock(), caller, provider.runtime.current.policies["GET", "/"])


@pytest.fixture
def app_with_files() -> Iterator[App]:
    provider = Provider(resolve=CUSTOMERS.get, secret=SECRET, max_concurrent=4)
    provider.runtime.hosting.server = HostServer("a server", None)
    provider.runtime.controls.files.poll(provider.runtime.gate.clock() + 1.0)
    for key in CUSTOMERS:
        start_request(provider, key)
    yield App(provider, ())
    provider.runtime.hosting.server = None
    provider.close()


@pytest.fixture
def app_with_redis(store_server: RedisServer, patient_sync: None) -> Iterator[App]:
    namespace = store_server.fresh_namespace()
    with Process(store_server, namespace, resolve=CUSTOMERS.get) as process:
        for key in CUSTOMERS:
            start_request(process.provider, key)
        until(lambda: "acme" == overview_of(store_server, namespace).name_of("id:org-1"))
        yield App(process.provider, ("--redis-url", store_server.url, "--namespace", namespace))


@pytest.fixture(params=["app_with_files", "app_with_redis"])
def app(request: pytest.FixtureRequest) -> App:
    return request.getfixturevalue(request.param)


def timeline(provider: Provider) -> str:
    return "\n".join(entry.text for entry in provider.runtime.monitor.timeline())


def test_a_pause_and_a_resume_of_a_name_give_the_command_for_its_id(app: App) -> None:
    output = app.run("pause Acme", exit_code=2)
    assert "'Acme' is the name of id:org-1, and no id, so nobody was paused" in output
    # The id org-1 is also the name of another customer, which must not matter.
    app.paste(output)
    until(lambda: {"id:org-1"} == app.provider.runtime.current.paused)
    app.run("pause id:Acme")
    until(lambda: "the unknown id Acme (not the customer with that name) was paused" in timeline(app.provider))

    output = app.run("resume acme")
    assert "id:acme was not paused" in output
    assert "'acme' is the name of id:org-1, which is still paused" in output
    app.paste(output)
    until(lambda: {"id:Acme"} == app.provider.runtime.current.paused)
    assert "Still paused: id:Acme" in app.run("resume org-2")


def test_a_limit_of_a_name_gives_the_command_for_its_id(app: App) -> None:
    app.run("limit id:acme --weight 2")
    until(lambda: "the limits of the unknown id acme" in timeline(app.provider))
    # The first limit does not make the id a known one.
    app.paste(app.run("limit acme --max-concurrent 2 --rps 0.5", exit_code=2))
    until(lambda: "max_concurrent = 2, rps = 0.5" == app.provider.runtime.controls.overrides.descriptions.get("org-1"))

    assert "id:acme has its limits in the config" in app.run("limit acme --undo")
    app.paste(app.run("limit acme --undo"))
    until(lambda: not app.provider.runtime.controls.overrides.descriptions)


def test_an_unknown_id_is_paused_with_a_warning(app: App, state_dir: Path) -> None:
    assert "has seen no customer with the id 'org-9'" in app.run("pause org-9")
    assert "For an address, run `ezthrottle pause ip:192.0.2.7" in app.run("pause 192.0.2.7")
    assert "Warning" not in app.run("pause ip:192.0.2.7")
    until(lambda: {"id:org-9", "id:192.0.2.7", "ip:192.0.2.7"} == app.provider.runtime.current.paused)
    assert [] == list(state_dir.rglob("*.lookup"))


def test_a_customer_that_has_never_competed_for_a_slot_is_known(app: App, monkeypatch) -> None:
    # The command ends as soon as a worker says that it knows the id.
    monkeypatch.setattr(customer_lookup, "_ANSWERS_TIMEOUT_S", 60.0)
    monkeypatch.setattr("ezthrottle_provider.cli.common.changes._ANSWER_TIMEOUT_S", 60.0)
    app.provider.runtime.identity.directory.remember_id(Customer("quiet"))
    assert "Warning" not in app.run("pause quiet")


def test_workers_that_do_not_answer_are_no_proof_of_an_unknown_id(app_with_files: App, monkeypatch) -> None:
    monkeypatch.setattr(customer_lookup.LookupResponder, "answer", lambda self, files: None)
    assert "could not be asked whether it knows the id 'org-1'" in app_with_files.run("pause org-1")


def test_status_lists_the_pauses_and_limits(app: App) -> None:
    assert "changed by an operator" not in run("status", *app.options).output
    for command in ("pause org-1", "limit ip:192.0.2.7 --rps 5", "limit ip:192.0.2.7 --weight 2"):
        app.run(command)

    result = run("status", *app.options)
    lines = [" ".join(line.split()) for line in result.output.splitlines()]
    label = "acme (id:org-1)" if app.options else "id:org-1"
    assert f"{label} paused ezthrottle resume org-1" in lines
    assert "ip:192.0.2.7 rps = 5, weight = 2 ezthrottle limit ip:192.0.2.7 --undo" in lines
    assert 0 == result.exit_code

    app.run("resume org-1")
    app.run("limit ip:192.0.2.7 --undo")
    assert "changed by an operator" not in run("status", *app.options).output


def test_status_has_the_changes_in_json_and_does_not_prolong_them(store_server: RedisServer) -> None:
    namespace = store_server.fresh_namespace()
    options = ("--redis-url", store_server.url, "--namespace", namespace)
    run("pause", "org-1", *options)
    run("limit", "org-2", "--max-concurrent", "2", *options)
    key = KeyNames(namespace).key("changes")
    store_server.ask("PEXPIRE", key, "60000")

    document = json.loads(run("status", "--json", *options).output)
    assert (["id:org-1"], {"id:org-2": {"max_concurrent": 2}}) == (document["paused"], document["limited"])
    assert 0 < int(store_server.ask("PTTL", key)) <= 60_000


@pytest.mark.parametrize(("own", "total", "expected"), [(None, 10, "up to 10"), (20, 10, "10"), (4, 10, "4")])
def test_status_shows_the_total_as_slots_and_explains_its_columns(
    store_server: RedisServer, own: int | None, total: int, expected: str
) -> None:
    namespace = store_server.fresh_namespace()
    with Process(store_server, namespace, max_concurrent=own, max_concurrent_total=total) as process:
        process.request("free-a")
        until(lambda: overview_of(store_server, namespace).limits)
        output = run("status", "--redis-url", store_server.url, "--namespace", namespace).output
    assert any(" ".join(line.split()).startswith(f"total {expected} ") for line in output.splitlines()), output
    assert "syncs and script calls: round trips to Redis" in output
    assert "amount: slots for all processes together" in output
