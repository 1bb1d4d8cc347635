"""Stored data: kept in a folder for each store of a released commit, and put back where commands and clients open it.

Jobs age: after a day a result is forgotten, and a webhook is given up. So a process that makes calls here has its clock
set back to the minute after the data was written. A Redis keeps its own clock, by which every waiting time is over.
"""

import asyncio
import gzip
import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import redis
from aiohttp import web

from ezthrottle_provider import EZThrottle
from testsupport.launcher import Launched
from testsupport.outbound.fake_api import API, Handler

__all__ = [
    "DESTINATION",
    "OPERATOR",
    "STORES",
    "Place",
    "answer",
    "calls_of",
    "end_of",
    "jobs_in",
    "load",
    "proceed",
    "read",
    "save",
]

DESTINATION = "http://127.0.0.1:9"
"""Nobody listens there. The config names a route to it, so that the jobs outlive the port of the API that they call."""
OPERATOR = "the-operator-of-these-servers"
STORES = ("sqlite", "sqlite-plaintext", "redis")

_PROGRAM = """
import sys, time
now, behind_s = time.time, float(sys.argv.pop(1))
time.time = lambda: now() - behind_s
from ezthrottle_provider.cli import main
main(prog_name="ezthrottle")
"""
_CONFIG = """
[outbound]
store = "{store}"
namespace = "released"
{protection}
allow_private = true
rps = 1000

[[outbound.destinations."127.0.0.1".routes]]
name = "here"
url = "{api}"

[inbound]
usage_db = "usage.db"

[inbound.tiers.pro]
quota = "1/year"
overage = "allow"
overage_price = 0.5

[inbound.tiers.trial]
quota = "2/year"
"""
_PROTECTION = {False: 'encryption_key = "the-key-that-opens-these-stores-again"', True: "plaintext = true"}
_FACTS = ("status", "method", "url", "user_id", "created_at", "tries", "next_at", "ended_at", "response_status")
_CHANGING = (  # from call to call, or from version to version
    "accept accept-encoding content-length host user-agent webhook-id webhook-signature webhook-timestamp "
    "x-ezthrottle-signature"
).split()
_ALWAYS = {"Date": "Thu, 01 Jan 2026 00:00:00 GMT", "Server": "api"}  # they are in results, and so in webhooks
_FILES = ("jobs.db", "jobs.db.keys", "usage.db")


class Place(NamedTuple):
    """A folder in which ``ezthrottle`` runs, with its config; ``behind_s``: how far its clock is set back."""

    folder: Path
    behind_s: float = 0.0

    @classmethod
    def make(cls, folder: Path, kind: str, *, api: str, server: str, behind_s: float = 0.0) -> Place:
        """Write the config for one of ``STORES``; ``server`` is the URL of the Redis."""
        config = _CONFIG.format(
            store=server if kind == "redis" else f"sqlite:///{folder}/jobs.db",
            protection=_PROTECTION[kind == "sqlite-plaintext"],
            api=api,
        )
        (folder / "ezthrottle.toml").write_text(config)
        return cls(folder, behind_s)

    def run(self, *arguments: str) -> str:
        """Run the command until it ends well; returns what it printed."""
        done = subprocess.run(self._command(*arguments), cwd=self.folder, capture_output=True, text=True, timeout=60)
        assert 0 == done.returncode, done.stdout + done.stderr
        return done.stdout

    @contextmanager
    def serve(self) -> Iterator[str]:
        """Run ``ezthrottle serve`` until the block ends; yields its URL."""
        command = self._command("serve", "--port", "0")
        environment = {**os.environ, "EZTHROTTLE_API_KEY": OPERATOR}
        address = re.compile(r"(http://127\.0\.0\.1:\d+)\D")
        with Launched(command, cwd=self.folder, env=environment, grace_s=30.0) as process:
            process.wait_until(lambda: address.search(process.output))
            yield address.findall(process.output)[0]

    def client(self) -> EZThrottle:
        """Open the store without making calls, so that nothing ages."""
        return EZThrottle(config=self.folder / "ezthrottle.toml", idle=True)

    def _command(self, *arguments: str) -> list[str]:
        return [sys.executable, "-c", _PROGRAM, str(self.behind_s), *arguments]


def answer(*, ready: bool) -> Handler:
    """Return how the API of these jobs answers; until it is ``ready`` some calls fail, and one has no end."""
    statuses = {"/missing": 404, "/broken": 500, "/main": 400, "/unpaid": 402}

    async def handle(request: web.Request) -> web.Response:
        if not ready and request.path == "/endless":
            await asyncio.sleep(3600)
        if not ready and request.path.startswith(("/busy", "/deaf")):
            return web.Response(status=503, headers={**_ALWAYS, "Retry-After": "2"})
        return web.Response(
            status=statuses.get(request.path, 200),
            headers={**_ALWAYS, "Content-Type": "application/octet-stream"},
            body=request.path.encode() + b"\x00\x80\xff",
        )

    return handle


def calls_of(api: API) -> list[list[Any]]:
    """Return the calls that an API received, sorted, without the headers that change."""
    return sorted(
        [
            call.method,
            call.path,
            sorted([name.lower(), value] for name, value in call.headers.items() if name.lower() not in _CHANGING),
            call.body.decode("latin-1"),
        ]
        for call in api.calls
    )


def jobs_in(client: EZThrottle) -> dict[str, dict[str, Any]]:
    """Return the status and the result of each job in a client's store, by job id."""
    jobs = {}
    for found in client.list(limit=1000):
        jobs[found.job_id] = facts = {name: getattr(found, name) for name in (*_FACTS, "reason", "delivery")}
        if found.ended_at is not None:
            result = client.wait(found.job_id, timeout=10)
            facts["result"] = [
                result.status_code,
                [list(header) for header in result.headers.items()],
                result.content.decode("latin-1"),
                result.reason,
            ]
    return jobs


def end_of(facts: Mapping[str, Any]) -> list[Any]:
    """Return the facts of a job's end that do not depend on the clock."""
    return [facts[name] for name in ("status", "response_status", "reason", "tries", "delivery")]


def proceed(place: Place, ended: str) -> None:
    """Retry a job that ended, and run every waiting job."""
    with place.client() as client:
        assert client.retry(ended)
    place.run("worker", "--drain")


def read(place: Place, server: str) -> dict[str, bytes]:
    """Return the files of the stores in a place; ``server`` is the URL of its Redis, if it has one."""
    kept = {name: (place.folder / name).read_bytes() for name in _FILES if (place.folder / name).exists()}
    if server:
        kept["redis.json"] = json.dumps(_read(redis.Redis.from_url(server)), indent=0).encode()
    return kept


def save(kept: Mapping[str, bytes], recorded: Mapping[str, Any], target: Path) -> None:
    """Write the files of stores to ``target``, with the facts that were ``recorded`` of them; replaces older ones."""
    target.mkdir(parents=True, exist_ok=True)
    for path in target.iterdir():
        path.unlink()
    facts = json.dumps(recorded, indent=1, sort_keys=True).encode()
    for name, data in {**kept, "recorded.json": facts}.items():
        (target / f"{name}.gz").write_bytes(gzip.compress(data, mtime=0))


def load(source: Path, folder: Path, *, api: str, server: str) -> tuple[Place, dict[str, Any]]:
    """Put the files from ``save`` back, a minute after that; returns their place and the recorded facts."""
    files = {path.stem: gzip.decompress(path.read_bytes()) for path in source.glob("*.gz")}
    recorded = json.loads(files.pop("recorded.json"))
    for name, data in files.items():
        if name == "redis.json":
            _write(redis.Redis.from_url(server), json.loads(data))
        else:
            (folder / name).write_bytes(data)
    behind_s = time.time() - recorded["written_at"] - 60.0
    return Place.make(folder, source.name, api=api, server=server, behind_s=behind_s), recorded


def _read(server: Any) -> list[list[str]]:
    """Return the commands that write all keys of a server, in Latin-1: those of DUMP are for one version only."""
    commands = []
    for key in sorted(server.keys()):
        # This one only keeps idle clients from repeating a warning.
        if key.endswith(b":warned"):
            continue
        assert -1 == server.ttl(key), "a store has no keys that expire"
        kind = server.type(key)
        if kind == b"hash":
            words = [b"HSET", key, *(word for pair in sorted(server.hgetall(key).items()) for word in pair)]
        elif kind == b"zset":
            scored = server.zrange(key, 0, -1, withscores=True)
            words = [b"ZADD", key, *(word for name, score in scored for word in (repr(score).encode(), name))]
        else:
            assert kind == b"list", kind
            words = [b"RPUSH", key, *server.lrange(key, 0, -1)]
        commands.append([word.decode("latin-1") for word in words])
    return commands


def _write(server: Any, commands: Sequence[Sequence[str]]) -> None:
    with server.pipeline() as pipeline:
        for words in commands:
            pipeline.execute_command(*(word.encode("latin-1") for word in words))
        pipeline.execute()
