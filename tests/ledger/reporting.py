"""Workers, files and commands around one Redis, for the tests of reports and imports."""

import gzip
import json
import sqlite3
import time
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
from click.testing import CliRunner

from ezthrottle_provider.cli import main
from ezthrottle_provider.inbound.quotas.app_memory import beside_redis
from ezthrottle_provider.ledger.file_store import FileStore
from ezthrottle_provider.ledger.ledger import Ledger
from ezthrottle_provider.ledger.memory import Use
from ezthrottle_provider.ledger.moves import add_others
from ezthrottle_provider.ledger.redis_store import RedisStore
from ezthrottle_provider.ledger.steps import Entry, Step
from ezthrottle_provider.ledger.usage import month_start
from ezthrottle_provider.redis_client.client import RedisClient
from ezthrottle_provider.redis_client.key_names import KeyNames
from ezthrottle_provider.redis_client.shared_client import SharedClient
from testsupport.inbound.usage_rows import ledger_row, without_source
from testsupport.redis_servers import OwnServer, find_server
from testsupport.releases import BEFORE_LEDGER

ENDS = time.time() + 86_400
MONTH = time.strftime("%Y-%m", time.gmtime())
LAST_MONTH = time.strftime("%Y-%m", time.gmtime(time.time() - 32 * 86_400))
LABEL = f"1 month from {MONTH}"
RELEASED = Path(__file__).parents[1] / "released"
FOLDERS = sorted(path.parent for path in RELEASED.glob("*/*/usage.db.gz"))


class Fleet:
    """Ledgers in one Redis or in files, and the config for commands in the current folder."""

    def __init__(self, server, stack):
        self.server = server
        self.names = KeyNames(server.fresh_namespace())
        self._stack = stack
        self._clients = stack.enter_context(ExitStack())  # they are closed after the ledgers, whose threads use them
        self.config = (
            f'[inbound]\nredis_url = "{server.url}"\nnamespace = "{self.names.namespace}"\nusage_db = "usage.db"\n'
            'tiers.pro = {quota = "1/month", overage = "allow", overage_price = 0.1}\n'
        )
        Path("ezthrottle.toml").write_text(self.config)

    def connect(self):
        return self._clients.enter_context(closing(RedisClient(self.server.url, None, names=self.names, timeout_s=20)))

    def worker(self, path="nothing.db", *, awaits_import=True):
        memory = beside_redis(
            Use(namespace=self.names.namespace, file=str(Path(path).absolute()), redis=self.server.url)
        )
        client = self._stack.enter_context(closing(SharedClient(self.server.url, None, names=self.names, timeout_s=20)))
        ledger = self._stack.enter_context(closing(Ledger(FileStore())))
        ledger.use(RedisStore(self.connect, client, self.names), lambda: memory)
        ledger.flush()
        if awaits_import:
            with ledger.store.book() as book:
                add_others(book, memory, memory.recall())
        return ledger

    def billed(self, *options):
        """Return the requests in the report, and its warnings and errors."""
        result = run("usage", "--json", *options)
        assert ("error: this report is incomplete" in result.stderr) == result.exit_code, result.output
        return sum(row["requests"] for row in json.loads(result.stdout)), without_source(result.stderr)

    def used(self, account="id:acme"):
        return serve(self.worker(), 0, account)


def run(*arguments):
    return CliRunner().invoke(main, arguments)


def serve(ledger, requests, account="id:acme", month=MONTH, tokens=0):
    """Charge requests, and return the count. A negative number is a credit that the report does not have."""
    entry = Entry(account, LABEL, "fixed-window", 0, 0, time.time() + 86_400, cost=requests)
    terms = {"is_monthly": True, "spans": ("1 month",), "span": "1 month", "included": 1, "price": "0.1"}
    rows = [ledger_row(account, requests, at=month_start(month), **terms)] if requests > 0 else []
    if tokens:
        rows.append(ledger_row(account, tokens, unit="tokens", at=month_start(month), is_monthly=True))
    return ledger.apply_now(Step([entry], rows, "add")).counts[0].used


def serve_from_file(path, requests, account="id:acme", **counts):
    with closing(Ledger(FileStore(Path(path)))) as ledger:
        return serve(ledger, requests, account, **counts)


def unpack(folder: Path, path: Path) -> Path:
    path.write_bytes(gzip.decompress((folder / "usage.db.gz").read_bytes()))
    return path


def execute(path, statement, *values):
    with closing(sqlite3.connect(path)) as db, db:
        return db.execute(statement, values).fetchall()


@pytest.fixture(scope="module")
def durable():
    with OwnServer(find_server(), options=[("appendonly", "yes")]) as server:
        yield server


@pytest.fixture
def fleet_on(tmp_path, monkeypatch, patient_sync):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("ezthrottle_provider.cli.forget._PROPAGATION_S", 0.0)
    with ExitStack() as stack:
        yield lambda server: Fleet(server, stack)


@pytest.fixture
def fleet(fleet_on, durable):
    return fleet_on(durable)


def serve_as_release(path, requests, account="id:acme", *, has_plan=True):
    if not Path(path).exists():
        unpack(RELEASED / BEFORE_LEDGER / "sqlite", Path(path))
        for table in ("usage", "quotas", "plans"):
            execute(path, f"DELETE FROM ezthrottle_{table}")

    add_usage = (
        "INSERT INTO ezthrottle_usage VALUES (?, ?, 'pro', ?3, 0) ON CONFLICT DO UPDATE SET requests = requests + ?3"
    )
    execute(path, add_usage, MONTH, account, requests)
    add_count = "INSERT INTO ezthrottle_quotas VALUES (?, ?, ?, ?4) ON CONFLICT DO UPDATE SET used = used + ?4"
    execute(path, add_count, ENDS, account, LABEL, requests)
    if has_plan:
        execute(path, "REPLACE INTO ezthrottle_plans VALUES (?, ?2, ?2 + 86400, '{}')", account, time.time())
