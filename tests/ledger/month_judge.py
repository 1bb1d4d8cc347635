"""A month of operations: traffic between the things that teams do to an app. The clients' log is the oracle.

    python -m tests.ledger.month_judge FIRST LAST [--servers]

Either the quotas and the report equal the log, or the app refuses to start, or the report exits with 1. It may do that
only after something that can lose usage, and never has more than the log. The operator then accepts the loss.

Each worker and each command is a process that this one forks. With ``--servers``, real servers with two workers run
instead. This is a program, because what runs under pytest is a test, and has no store of an app.
"""

import csv
import http.client
import io
import os
import random
import re
import resource
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import traceback
from collections import Counter
from contextlib import ExitStack, closing, redirect_stderr, redirect_stdout, suppress
from importlib import import_module
from pathlib import Path
from wsgiref.simple_server import WSGIRequestHandler, make_server

import psutil
import redis

from ezthrottle_provider import ConfigError, WSGIFairQueue, set_customer
from ezthrottle_provider.cli import main as ezthrottle
from tests.ledger.shops import SERVERS
from testsupport.helpers import ROOT, unused_port
from testsupport.redis_servers import OwnServer, find_server

QUOTA = 25
CUSTOMERS = ("acme", "globex", "initech")
PATIENCE_S = 30.0
REAL_SERVERS = (
    "FastAPI on uvicorn",
    "Flask on gunicorn",
    "Django on FairWorker",
    "Flask on hypercorn",
    "Flask on gevent",
)


class Refused(Exception):  # noqa: N818
    """The app has not started."""


class Server:
    def __init__(self, folder, kind):
        self.port = unused_port()
        self.log = folder / f"{self.port}.log"
        if kind:
            framework, command = SERVERS[kind]
            line = [sys.executable, "-m", *command.format(port=self.port, workers=2).split()]
            with self.log.open("wb") as log:
                # A log in a file would fail on the full disk.
                started = subprocess.Popen(
                    line,
                    cwd=folder,
                    env=os.environ | {"SHOP": framework},
                    stdout=subprocess.PIPE,
                    stderr=subprocess.STDOUT,
                )
                self._copier = subprocess.Popen(["cat"], stdin=started.stdout, stdout=log)
                started.stdout.close()
            self.process = psutil.Process(started.pid)
        else:
            self.process = psutil.Process(fork(lambda: self._serve(folder)))
        self._wait_for_start()

    def _serve(self, folder):
        def app(environ, start_response):
            set_customer(environ, environ["HTTP_X_API_KEY"])
            start_response("200 OK", [])
            return [b""]

        os.chdir(folder)
        sys.stderr = io.StringIO()
        try:
            queue = WSGIFairQueue(app)
        except ConfigError as error:
            self.log.write_text(str(error))
            return
        stopping = []
        signal.signal(signal.SIGTERM, lambda *_: stopping.append(True))
        with make_server("127.0.0.1", self.port, queue, handler_class=WSGIRequestHandler) as server:
            server.timeout = 0.01
            while not stopping:
                server.handle_request()
        queue.provider.close()

    def _wait_for_start(self):
        deadline = time.monotonic() + PATIENCE_S
        while time.monotonic() < deadline:
            if self.log.exists() and "E029" in (text := self.log.read_text()) and "comes along" in text:
                self.kill()
                raise Refused(text)
            with suppress(OSError):
                if self.ask("probe", "/healthz")[0]:
                    return
            time.sleep(0.01)
        raise AssertionError("the server has not started")

    def ask(self, customer, path="/orders"):
        """Return the status, and what is left of the quota if the response says that."""
        with closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=PATIENCE_S)) as connection:
            connection.request("POST", path, headers={"x-api-key": customer})
            response = connection.getresponse()
            response.read()
            left = re.search(r";r=(\d+)", response.headers.get("ratelimit", ""))
            return response.status, left and int(left[1])

    def family(self):
        with suppress(psutil.Error):
            return [self.process, *self.process.children(recursive=True)]
        return []

    def set_disk(self, *, is_full):
        for process in self.family():
            process.rlimit(resource.RLIMIT_FSIZE, (0 if is_full else resource.RLIM_INFINITY, resource.RLIM_INFINITY))

    def stop(self):
        family = self.family()
        self.process.terminate()
        psutil.wait_procs(family, PATIENCE_S)

    def kill(self):
        family = self.family()
        for process in family:
            with suppress(psutil.Error):
                process.kill()
        psutil.wait_procs(family[:1], PATIENCE_S)


def fork(function):
    if process := os.fork():
        return process
    try:
        function()
    except BaseException:
        traceback.print_exc(file=sys.__stderr__)
    os._exit(0)


def run(folder, *arguments):
    """Return the exit code of a command, and its two outputs."""
    with tempfile.TemporaryFile("w+") as out, tempfile.TemporaryFile("w+") as err:

        def command():
            os.chdir(folder)
            with redirect_stdout(out), redirect_stderr(err):
                try:
                    ezthrottle(arguments)
                except SystemExit as end:
                    out.flush()
                    err.flush()
                    os._exit(end.code)
            os._exit(99)

        code = os.waitstatus_to_exitcode(os.waitpid(fork(command), 0)[1])
        out.seek(0)
        err.seek(0)
        return code, out.read(), err.read()


class Log:
    """What one app's clients were served. After an accepted loss, the store has between the least and all of it."""

    def __init__(self):
        self.served = Counter()
        self.least_reported = Counter()
        self.least_counted = Counter()
        self.wrong_quotas = []
        self.may_have_lost = False

    def record(self, customer, status, left, *, is_priced, is_exact):
        assert status in (200, 429), status
        least, most = self.least_counted[customer], self.served[customer]
        if status == 429:
            is_right = most >= QUOTA and not is_priced
        else:
            is_right = least < QUOTA or is_priced
            is_right &= left is None or max(0, QUOTA - most - 1) <= left <= max(0, QUOTA - least - 1)
            for counter in (self.served, self.least_reported, self.least_counted):
                counter[customer] += 1
        if is_exact and not is_right:
            self.wrong_quotas.append(f"{customer} got {status} with {left} left, after {least} to {most} requests")

    def covers(self, reported):
        return reported >= self.least_reported

    def accept(self, reported):
        self.least_reported = reported
        self.least_counted = Counter()
        self.wrong_quotas = []


class Month:
    def __init__(self, seed, root, redises, kind):
        self.chance = chance = random.Random(seed)
        self.root, self.redises, self.kind = root, redises, kind
        self.story = []
        self.reports = 0
        self.log = Log()
        self.staging = Log()
        self.servers = []
        self.releases = 0
        self.pattern = chance.choice(["srv/api-1.4.{}", "srv/releases/{}", "srv/build-{}f3a9c1e", "srv/v{}"])
        self.folder = self.new_folder()
        self.settings = {}
        self.is_priced = chance.random() < 0.3
        self.backup = self.copies = self.snapshot = None
        self.has_been_named = False
        for change in (self.change_name, self.change_file, self.change_state_dir, self.change_redis):
            if chance.random() < 0.3:
                change()

    # -- the config

    def new_folder(self):
        self.releases += 1
        folder = self.root / self.pattern.format(self.releases)
        folder.mkdir(parents=True)
        return folder

    def change_folder(self):
        self.folder = self.new_folder()
        # Nothing tells an app without a name from another in such a folder.
        self.log.may_have_lost |= "namespace" not in self.settings or not self.has_been_named

    def change_name(self):
        if self.settings.pop("namespace", None):
            self.log.may_have_lost = True
            self.has_been_named = False
        else:
            self.settings["namespace"] = "shop"

    def change_file(self):
        self.choose("usage_db", ["usage.db", "other.db", str(self.root / "a.db"), str(self.root / "b.db")])

    def change_state_dir(self):
        self.choose("state_dir", [str(self.root / "state-a"), str(self.root / "state-b")])

    def change_redis(self):
        self.log.may_have_lost |= "redis_url" in self.settings
        self.choose("redis_url", [server.url for server in self.redises] + [self.redises[0].url] * 2)

    def choose(self, key, values):
        value = self.chance.choice([one for one in (None, *values) if one != self.settings.get(key)])
        self.settings.pop(key, None)
        self.settings |= {key: value} if value else {}

    def write_config(self, settings):
        settings = settings | ({"secret": "s" * 32} if "redis_url" in settings else {})
        lines = ["[inbound]", "shed_floods = false", 'exempt = ["/healthz"]']
        lines += [f'{key} = "{value}"' for key, value in settings.items()]
        lines += ["[inbound.tiers.default]", f'quota = "{QUOTA}/year"']
        lines += ['overage = "allow"', "overage_price = 1"] if self.is_priced else []
        (self.folder / "ezthrottle.toml").write_text("\n".join(lines))

    def start(self, settings=None):
        settings = self.settings if settings is None else settings
        self.write_config(settings)
        try:
            self.servers.append(Server(self.folder, self.kind))
        except Refused as refusal:
            assert self.is_priced and not {"usage_db", "redis_url"} & settings.keys()
            assert 1 == run(self.folder, "check", "--no-import")[0]
            settings["usage_db"] = re.search(r'usage_db = "(.+?)"', str(refusal))[1]
            self.story.append("refused, so the line is added")
            self.start(settings)

    # -- traffic and its report

    def send(self, *, log=None, is_exact=True):
        for _ in range(self.chance.randint(3, 9)):
            customer = self.chance.choice(CUSTOMERS)
            answer = self.chance.choice(self.servers).ask(customer)
            (log or self.log).record(customer, *answer, is_priced=self.is_priced, is_exact=is_exact)

    def report(self, log):
        code, out, err = run(self.folder, "usage", "--csv")
        rows = [row for row in csv.DictReader(out.splitlines()) if row["customer"] != "id:probe"]
        reported = Counter()
        for row in rows:
            reported[row["customer"].removeprefix("id:")] += int(row["requests"])

        assert reported <= log.served, f"the report has {reported}, and the log {log.served}"
        assert code or log.covers(reported), f"the report exits with 0, and has {reported} of {log.least_reported}"
        if code == 0 and self.is_priced and reported == log.served == log.least_counted:
            billed = sum(float(row["amount"]) for row in rows)
            assert sum(max(0, count - QUOTA) for count in reported.values()) == billed, f"{reported} cost {billed}"
        assert code in (0, 1) or not log.least_reported, f"the report exits with {code}: {err}"
        return code, reported, err

    def judge(self, log=None):
        """While a worker is still adding a store, the report says so."""
        log = log or self.log
        deadline = time.monotonic() + PATIENCE_S
        code, reported, err = self.report(log)
        while code and time.monotonic() < deadline and not (log.may_have_lost and "this store lacks" not in err):
            time.sleep(0.1)
            code, reported, err = self.report(log)

        if code:
            assert code == 1 and log.may_have_lost, f"nothing was lost, but: {err}"
            self.story.append("accepted")
            if run(self.folder, "usage", "accept")[0]:
                raise StopIteration
            log.accept(Counter())
            code, reported, err = self.report(log)
            assert code == 0, f"after it was accepted: {err}"
            log.accept(reported)
        assert [] == log.wrong_quotas, f"the quotas were wrong: {log.wrong_quotas}"
        self.reports += 1

    # -- what teams do

    def stop(self, quiet_s=0):
        end = self.chance.choice([Server.stop, Server.stop, Server.kill])
        time.sleep(quiet_s if end is Server.kill else 0)
        self.story.append(end.__name__)
        while self.servers:
            end(self.servers.pop())

    def restart(self):
        self.stop()
        self.start()

    def draw_changes(self):
        changes = [self.change_folder, self.change_name, self.change_file, self.change_state_dir, self.change_redis]
        for change in self.chance.sample(changes, self.chance.choice([1, 1, 2])):
            change()
        self.story.append(f"in {self.folder.relative_to(self.root)} with {self.settings}")

    def deploy(self):
        self.stop()
        self.draw_changes()
        self.write_config(self.settings)
        self.report(self.log)
        self.start()

    def rolling_deploy(self):
        """Two stores cannot count one quota exactly, so that is judged only after the old server has stopped."""
        # A server reads its config with its first request.
        for _ in range(20):
            self.servers[0].ask("probe", "/healthz")
        # A store without a name that goes on after it has got one may be another app's, so staging is asked too.
        self.staging.may_have_lost |= "namespace" not in self.settings
        self.draw_changes()
        self.start()
        self.send(is_exact=False)
        self.servers[-1].ask("probe")
        self.servers.pop(0).stop()
        self.judge()

    def files(self):
        found = (path for path in self.root.rglob("*.db*") if path.is_file() and "saved" not in path.parts)
        return [path for path in found if re.search(r"\.db(-wal|-shm)?$", path.name)]

    def delete_files(self):
        is_running = self.chance.random() < 0.5
        if not is_running:
            self.stop()
        # A running worker can still read its own.
        self.log.may_have_lost = True
        for path in self.files():
            path.unlink(missing_ok=True)
        self.report(self.log)
        if not is_running:
            self.start()

    def empty_redis(self):
        if "redis_url" in self.settings:
            self.log.may_have_lost = self.staging.may_have_lost = True
            with redis.Redis.from_url(self.settings["redis_url"]) as client:
                client.flushall()
            self.report(self.log)
            self.chance.choice([self.restart, lambda: None])()

    def fill_disk(self):
        for server in self.servers:
            server.set_disk(is_full=True)
        self.send(is_exact=False)
        self.report(self.log)
        if self.chance.random() < 0.5:
            self.log.may_have_lost = True
            self.restart()
        else:
            self.servers[0].set_disk(is_full=False)
            self.judge()

    def back_up(self):
        saved = Path(tempfile.mkdtemp(dir=self.root / "saved"))
        if "redis_url" in self.settings:
            with redis.Redis.from_url(self.settings["redis_url"]) as client:
                keys = [(key, max(0, client.pttl(key)), client.dump(key)) for key in client.scan_iter("*")]
            self.snapshot = (self.settings["redis_url"], keys)
        elif self.chance.random() < 0.5 and not run(self.folder, "backup", str(saved / "backup"))[0]:
            self.backup = saved / "backup"
        else:
            while self.servers:
                self.servers.pop().stop()
            self.copies = {path: shutil.copy(path, saved / str(number)) for number, path in enumerate(self.files())}
            self.start()

    def restore(self):
        # The one known limit: the last two seconds of a worker that is killed can be lost with the store, unnoticed.
        self.stop(quiet_s=2.5 if self.snapshot else 0)
        self.log.may_have_lost = self.staging.may_have_lost = True
        if self.snapshot:
            url, keys = self.snapshot
            with redis.Redis.from_url(url) as client:
                client.flushall()
                for key, left_ms, content in (one for one in keys if one[2]):
                    client.restore(key, left_ms, content)
        if self.backup or self.copies:
            for path in self.files():
                path.unlink()
        if self.backup:
            code, _, err = run(self.folder, "restore", str(self.backup))
            assert 0 == code, err
        for path, copy in {} if self.backup else (self.copies or {}).items():
            shutil.copy(copy, path)
        self.report(self.log)
        self.start()

    def back_up_and_restore(self):
        self.back_up()
        self.send()
        self.restore()

    def run_staging(self):
        """It has another name, and neither app gets the other's usage."""
        if not self.has_been_named:
            return
        self.stop()
        self.staging.may_have_lost |= self.log.may_have_lost or bool(self.staging.served)
        self.start({key: value for key, value in self.settings.items() if key != "usage_db"} | {"namespace": "staging"})
        self.send(log=self.staging)
        self.judge(self.staging)
        self.restart()

    def live(self):
        (self.root / "saved").mkdir()
        operations = [self.restart, self.deploy, self.deploy, self.deploy, self.deploy, self.rolling_deploy]
        operations += [self.delete_files, self.empty_redis, self.fill_disk, self.run_staging]
        operations += [self.back_up, self.restore, self.back_up_and_restore]
        self.story.append(f"in {self.pattern} with {self.settings}" + " and a price" * self.is_priced)
        self.start()
        for operation in [*self.chance.choices(operations, k=8), None]:
            self.send()
            self.judge()
            self.has_been_named = "namespace" in self.settings
            self.log.may_have_lost = False
            if operation:
                self.story.append(operation.__name__)
                operation()


def judge(seed, redises, kind):
    """Return what went wrong, if anything, and the month."""
    with tempfile.TemporaryDirectory(prefix="month", ignore_cleanup_errors=True) as root:
        os.environ.update(HOME=root, XDG_STATE_HOME=root + "/state", TMPDIR=root)
        for server in redises:
            server.flush()
        month = Month(seed, Path(root).resolve(), redises, kind)
        try:
            month.live()
        except StopIteration:
            pass
        except AssertionError as error:
            return str(error) or traceback.format_exc(), month
        finally:
            for server in month.servers:
                server.kill()
        return "", month


def main(first, last, *, uses_servers):
    for name in [name for name in os.environ if name.startswith(("PYTEST_", "EZTHROTTLE_"))]:
        del os.environ[name]
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(ROOT)]))
    for module in ("cli.usage", "cli.check", "cli.backup", "inbound.quotas.enforcement", "sharing.connect"):
        import_module("ezthrottle_provider." + module)
    tempfile.gettempdir()

    failures = accepted = reports = 0
    with ExitStack() as stack:
        redises = [stack.enter_context(OwnServer(find_server())) for _ in range(2)]
        for seed in range(first, last + 1):
            kind = REAL_SERVERS[seed % len(REAL_SERVERS)] if uses_servers else ""
            wrong, month = judge(seed, redises, kind)
            accepted += month.story.count("accepted")
            reports += month.reports
            if wrong:
                failures += 1
                print(f"seed {seed} {kind}: {wrong}", *month.story, sep="\n    ", flush=True)
    print(f"{failures} of {last + 1 - first} histories are wrong; {accepted} of {reports} final reports exited with 1")
    return min(1, failures)


if __name__ == "__main__":
    sys.exit(main(int(sys.argv[1]), int(sys.argv[2]), uses_servers="--servers" in sys.argv))
