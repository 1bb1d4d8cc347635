"""Each command in each situation of an app without Redis: its effect, its message and its exit code agree."""

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory

import httpx
import pytest
from click.testing import CliRunner

from ezthrottle_provider.cli import main
from testsupport.helpers import until
from testsupport.releases import LATEST, source_of
from testsupport.servers import Listening
from testsupport.small_apps import GUNICORN, serving

pytestmark = pytest.mark.slow
as_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can run a server as another user")

NOBODY = 65534
# It answers with what it has in force, and so also shows a change that another app must not get.
APP = """
import os
from ezthrottle_provider import Provider, WSGIFairQueue, set_customer

provider = Provider(OPTIONS)

def view(environ, start_response):
    set_customer(environ, "4")
    start_response("200 OK", [])
    return [b""]

queued = WSGIFairQueue(view, provider=provider)

def app(environ, start_response):
    if environ["PATH_INFO"] != "/state":
        return queued(environ, start_response)
    # An operator's limit adds its customer to the config.
    current, limited = provider.runtime.current, provider.config.customers
    facts = {"off": current.is_off, "paused": current.paused, "limited": limited}
    start_response("200 OK", [])
    return [" ".join([os.getcwd(), *(name for name, value in facts.items() if value)]).encode()]
"""
# Each command, and what the app has in force after it.
COMMANDS = {
    "pause 4": "paused",
    "limit 4 --rps 500": "paused limited",
    "off": "off paused limited",
    "status": "off paused limited",
    "on": "paused limited",
    "resume 4": "limited",
    "limit 4 --undo": "",
}


@dataclass
class Machine:
    root: Path
    servers: ExitStack

    def project(self, name: str, options: str = "") -> Path:
        folder = self.root / name
        folder.mkdir(parents=True)
        (folder / "main.py").write_text(APP.replace("OPTIONS", options))
        return folder

    def start(self, folder: Path, options: str = "") -> Listening:
        server = self.servers.enter_context(serving(folder, f"{GUNICORN} {options} main:app"))
        request(server)
        return server

    def link(self, release: Path) -> Path:
        current = self.root / "current"
        current.unlink(missing_ok=True)
        current.symlink_to(release)
        return current


@dataclass
class Situation:
    directory: Path  # where the operator is
    message: str
    meant: Listening | None = None  # None: no running app may change
    others: list[Listening] = field(default_factory=list)
    before_each: Callable[[], None] = lambda: None


@pytest.fixture
def machine(monkeypatch: pytest.MonkeyPatch) -> Iterator[Machine]:
    # Other users cannot enter pytest's folders.
    with TemporaryDirectory() as name, ExitStack() as servers:
        root = Path(name).resolve()
        root.chmod(0o755)
        (root / "tmp").mkdir()
        (root / "tmp").chmod(0o1777)
        monkeypatch.setenv("TMPDIR", str(root / "tmp"))
        monkeypatch.chdir(root)
        yield Machine(root, servers)


def request(server: Listening, path: str = "") -> httpx.Response:
    return httpx.get(server.url + path, timeout=60)


def report_of(server: Listening) -> tuple[str, str]:
    directory, _, state = request(server, "/state").text.partition(" ")
    return directory, state


def state_of(server: Listening) -> str:
    return report_of(server)[1]


def run(directory: Path, command: str) -> tuple[int, str]:
    os.chdir(directory)
    result = CliRunner().invoke(main, command.split())
    return result.exit_code, result.output


def beside_another_app(machine: Machine) -> Situation:
    staging = machine.project("staging")
    (staging / "templates").mkdir()
    production = machine.start(machine.project("production"))
    return Situation(staging / "templates", f"1 worker of the app in {staging}", machine.start(staging), [production])


def in_a_neutral_directory(machine: Machine) -> Situation:
    shop = machine.project("shop")
    return Situation(machine.root, f"1 worker of the app in {shop}", machine.start(shop))


def between_two_apps(machine: Machine) -> Situation:
    servers = [machine.start(machine.project(name)) for name in ("blog", "shop")]
    return Situation(machine.root, "several apps may be meant", others=servers)


def without_the_apps_namespace(machine: Machine) -> Situation:
    staging = machine.project("staging", 'namespace="staging"')
    servers = [machine.start(folder) for folder in (staging, machine.project("production"))]
    return Situation(staging, "pass --redis-url and --namespace", others=servers)


def with_an_app_that_has_never_run(machine: Machine) -> Situation:
    production = machine.start(machine.project("production"))
    return Situation(machine.project("staging"), f"Looked in {machine.root / 'tmp'}", others=[production])


def after_a_deploy(machine: Machine) -> Situation:
    current = machine.link(machine.project("blue"))
    server = machine.start(machine.root, f"--chdir {current} -k gunicorn_ezthrottle.FairWorker")
    run(current, "pause 4")
    machine.link(machine.project("green"))
    server.process.send_signal(signal.SIGHUP)
    until(lambda: (str(machine.root / "green"), "paused") == report_of(server), lambda: request(server))
    return Situation(current, f" of the app in {current}", server)


def after_a_tmp_cleaner(machine: Machine) -> Situation:
    def clean() -> None:
        until(lambda: any(machine.root.glob("tmp/*.pipe")))
        for file in machine.root.glob("tmp/ezthrottle-*"):
            if file.is_dir():
                shutil.rmtree(file)
            else:
                file.unlink(missing_ok=True)

    shop = machine.project("shop")
    server = machine.start(shop)
    cleanings = iter([clean, clean])
    return Situation(shop, f"1 worker of the app in {shop}", server, before_each=lambda: next(cleanings, str)())


def with_preload_and_user(machine: Machine) -> Situation:
    shop = machine.project("shop")
    return Situation(shop, f"1 worker of the app in {shop}", machine.start(shop, f"--preload --user {NOBODY}"))


@pytest.mark.parametrize(
    "arrange",
    [
        beside_another_app,
        in_a_neutral_directory,
        between_two_apps,
        without_the_apps_namespace,
        with_an_app_that_has_never_run,
        after_a_deploy,
        pytest.param(after_a_tmp_cleaner, marks=pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")),
        pytest.param(with_preload_and_user, marks=as_root),
    ],
)
def test_effect_message_and_exit_code_agree(machine: Machine, arrange: Callable[[Machine], Situation]) -> None:
    situation = arrange(machine)
    meant = situation.meant
    for command, state in COMMANDS.items():
        situation.before_each()
        code, output = run(situation.directory, command)

        assert situation.message in output, command
        assert "has seen no customer" not in output or arrange is after_a_deploy, command
        if meant is None:
            is_down = command == "status" and arrange is not between_two_apps
            assert (1 if is_down else 2) == code, command
        else:
            assert 0 == code, command
            until(lambda state=state: state == state_of(meant))
        if command == "status":
            # The other apps read their files at least once in this time.
            for other in situation.others:
                assert 0 == run(Path(report_of(other)[0]), "pause 5 " + namespace_of(other))[0]
                until(lambda other=other: "paused" == state_of(other))
                assert 200 == request(other).status_code


def namespace_of(server: Listening) -> str:
    is_named = "namespace=" in Path(report_of(server)[0], "main.py").read_text()
    return "--namespace staging" if is_named else ""


@as_root
def test_root_changes_an_app_that_is_down_and_starts_in_a_new_release(machine: Machine) -> None:
    options = f"--preload --user {NOBODY}"
    old = machine.project("releases/1")
    machine.start(old, options)
    for commands, state in ((list(COMMANDS)[:3], "off paused limited"), (list(COMMANDS)[4:], "")):
        machine.servers.close()
        until(lambda: 1 == run(old, "status")[0], within_s=20)
        for command in commands:
            code, output = run(old, command)
            assert (2, True) == (code, f"When the app in {machine.root}/releases/* starts as " in output), command
        assert state == state_of(machine.start(machine.project(f"releases/{len(state)}"), options))


def test_changes_of_the_latest_release_outlast_a_deploy_and_commands_reach_both_versions(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    released = source_of(LATEST)
    first = machine.project("releases/1")
    with monkeypatch.context() as patch:
        patch.setenv("PYTHONPATH", os.pathsep.join([str(released), str(released / "integrations")]))
        old = machine.start(first)
        for command in (["pause", "ip:192.0.2.7"], ["off"]):
            source = "from ezthrottle_provider.cli import main; main()"
            subprocess.run([sys.executable, "-c", source, *command], cwd=first, check=True, capture_output=True)
    second = machine.project("releases/2")
    new = machine.start(second)
    assert "off paused" == state_of(new)

    for command, state in (("on", "paused"), ("resume ip:192.0.2.7", ""), ("off", "off")):
        code, output = run(second, command)
        assert (0, True) == (code, "2 workers" in output), output
        until(lambda state=state: [state, state] == [state_of(old), state_of(new)])
    assert "" == state_of(machine.start(machine.project("blog")))


ISOLATED = """
from ezthrottle_provider import Provider, WSGIFairQueue
from ezthrottle_provider.testing import isolated_providers

early = Provider(state_dir="../tmp", usage_db="usage.db")
with isolated_providers():
    for provider in (early, Provider(state_dir="../tmp", usage_db="usage.db")):
        queue = WSGIFairQueue(lambda environ, start: start("200 OK", []) or [], provider=provider)
        queue({"REQUEST_METHOD": "GET", "PATH_INFO": "/", "REMOTE_ADDR": "192.0.2.1"}, lambda *head: None).close()
        current, quotas = provider.runtime.current, provider.runtime.accounting.quotas
        assert (False, set(), None) == (current.is_off, current.paused, quotas.storage.file)
    early.resume("4")
    early.on()
early.runtime.gate.ticks.tick()
"""


def test_an_isolated_test_neither_reads_nor_changes_the_files_of_a_running_app(machine: Machine, monkeypatch) -> None:
    shop = machine.project("shop", 'state_dir="../tmp", usage_db="usage.db"')
    machine.start(shop)
    monkeypatch.setenv("EZTHROTTLE_STATE_DIR", "../tmp")
    assert [0, 0] == [run(shop, command)[0] for command in ("pause 4", "off")]

    subprocess.run([sys.executable, "-c", ISOLATED], cwd=shop, check=True)
    output = run(shop, "status")[1]
    assert (True, True) == ("switched off" in output, "ezthrottle resume 4" in output)
