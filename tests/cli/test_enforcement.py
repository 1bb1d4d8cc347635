"""The commands and the dashboard say when limits do not apply, also if only the app's code has that config."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from ezthrottle_provider import Provider
from ezthrottle_provider.config.enforcement import NOT_PREDICTED, NOTES, OFF_NOTE
from ezthrottle_provider.dashboard.app import PageRequest
from ezthrottle_provider.inbound.servers.detection import HostServer
from testsupport.helpers import until
from testsupport.redis_servers import RedisServer
from testsupport.sharing.status import SECRET, Process, overview_of, run

pytestmark = pytest.mark.slow

ALL_NOTES = (*NOTES.values(), OFF_NOTE)
CHANGES = ("pause ip:192.0.2.7", "limit ip:192.0.2.7 --rps 5")
CONFIGS = [(True, []), (False, [NOTES["dry-run"]]), ("5%", [NOTES["rollout"]])]


class App(NamedTuple):
    provider: Provider
    options: tuple[str, ...]

    def notes_of(self, command: str) -> list[str]:
        return notes_in(run(*command.split(), *self.options).output)


def notes_in(text: str) -> list[str]:
    words = " ".join(text.split())
    return [note for note in ALL_NOTES if note in words]


@pytest.fixture(autouse=True)
def _own_folders(state_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def app_with_files(enforce: Any) -> Iterator[App]:
    provider = Provider(secret=SECRET, enforce=enforce)
    provider.runtime.hosting.server = HostServer("a server", None)
    provider.runtime.controls.files.poll(provider.runtime.gate.clock() + 1.0)
    yield App(provider, ())
    provider.runtime.hosting.server = None
    provider.close()


@pytest.fixture
def app_with_redis(enforce: Any, store_server: RedisServer, patient_sync: None) -> Iterator[App]:
    namespace = store_server.fresh_namespace()
    with Process(store_server, namespace, enforce=enforce) as process:
        until(lambda: overview_of(store_server, namespace).processes)
        yield App(process.provider, ("--redis-url", store_server.url, "--namespace", namespace))


@pytest.fixture(params=["app_with_files", "app_with_redis"])
def app(request: pytest.FixtureRequest, enforce: Any) -> App:
    return request.getfixturevalue(request.param)


@pytest.mark.parametrize(("enforce", "expected"), CONFIGS)
def test_each_command_says_what_the_running_app_does_not_enforce(app: App, expected: list[str]) -> None:
    for command in (*CHANGES, "status", "on"):
        assert expected == app.notes_of(command), command


@pytest.mark.parametrize("enforce", [True])
def test_a_change_right_after_off_says_that_the_queue_is_off(app: App) -> None:
    app.notes_of("off")
    for command in CHANGES:
        assert [OFF_NOTE] == app.notes_of(command), command
    until(lambda: "the queue is switched off" in run("status", *app.options).output)

    assert [] == app.notes_of("on")


@pytest.mark.parametrize("enforce", [False])
def test_an_idle_app_that_ends_its_dry_run_is_no_longer_said_to_be_in_one(app_with_files: App) -> None:
    app_with_files.provider.update(enforce=True)
    assert [] == app_with_files.notes_of("status")

    app_with_files.provider.update(enforce=False)
    assert [NOTES["dry-run"]] == app_with_files.notes_of("status")


@pytest.mark.parametrize("enforce", [False])
def test_status_has_the_dry_run_in_its_json_and_says_what_is_not_predicted(app_with_redis: App) -> None:
    document = json.loads(run("status", "--json", *app_with_redis.options).output)
    assert (["dry-run"], False) == (document["enforcement"], document["is_off"])
    assert NOT_PREDICTED in " ".join(run("status", *app_with_redis.options).output.split())


@pytest.mark.parametrize(("enforce", "expected"), CONFIGS)
def test_the_pause_button_says_what_is_not_enforced(app: App, expected: list[str]) -> None:
    page = app.provider.page(actions=True, token=SECRET)
    headers = {"host": "localhost", "authorization": f"Bearer {SECRET}"}
    form = {"customer": "ip:192.0.2.7", "token": page.access.csrf_token()}
    page.respond(PageRequest(method="POST", path="/actions/pause", client="127.0.0.1", headers=headers, form=form))

    body = page.respond(PageRequest(method="GET", path="/", client="127.0.0.1", headers=headers)).body.decode()
    flash = body.partition("Done: ")[2].partition("</p>")[0]
    assert "paused" in flash
    assert expected == notes_in(flash)


@pytest.mark.parametrize(("headers", "is_warned"), [(["ezthrottle"], True), ([], False)])
def test_the_warning_of_a_dry_run_says_that_rate_headers_slow_clients_down(headers: list[str], is_warned: bool) -> None:
    Path("ezthrottle.toml").write_text(f"[inbound]\nenforce = false\nheaders = {headers}\n")
    output = " ".join(run("check").output.split())

    assert NOT_PREDICTED in output
    assert is_warned == ("will slow down: headers = []" in output)
