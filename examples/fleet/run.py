"""Runs the shop on this machine and floods it, without the middleware and with it. This is ``make fleet``.

It starts a PostgreSQL, a Redis and the servers on loopback, with the checkout's helpers, and leaves nothing behind.
"""

import argparse
import asyncio
import math
import os
import secrets
import signal
import sys
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import asyncpg
import flood

from testsupport.helpers import unused_port
from testsupport.launcher import Launched
from testsupport.postgres import MISSING, find_programs, postgres_server
from testsupport.redis_servers import redis_server

HERE = Path(__file__).resolve().parent
ROW = "{:<40}{:>20}{:>20}"


async def create_tables(url: str) -> None:
    connection = await asyncpg.connect(url)
    try:
        await connection.execute((HERE / "schema.sql").read_text(encoding="utf-8"))
    finally:
        await connection.close()


@contextmanager
def backends() -> Iterator[dict[str, str]]:
    """Run a PostgreSQL and a Redis, and yield the variables that all servers get."""
    with postgres_server() as database_url, redis_server(own=True) as redis:
        asyncio.run(create_tables(database_url))
        yield {
            "DATABASE_URL": database_url.replace("postgresql:", "postgresql+asyncpg:"),
            "JWT_SECRET": secrets.token_hex(32),
            "REDIS_URL": redis.url,
            "EZTHROTTLE_SECRET": secrets.token_hex(32),
            "EZTHROTTLE_CONFIG": "ezthrottle.toml",
        }


@contextmanager
def server(variables: Mapping[str, str]) -> Iterator[str]:
    """Run one server, and yield its URL. Like a container, it shares no files or memory with the others."""
    port = unused_port()
    command = [sys.executable, "-m", "uvicorn", "app:app", "--port", port, "--no-access-log"]
    with (
        TemporaryDirectory() as state_dir,
        Launched(command, cwd=HERE, env={**os.environ, **variables, "EZTHROTTLE_STATE_DIR": state_dir}) as process,
    ):
        process.wait_for_port(port)
        yield f"http://127.0.0.1:{port}"


def measure(options: argparse.Namespace, *, enabled: bool) -> flood.Result:
    """Start everything anew, so that no run inherits the queries of another."""
    print(f"==> {'With' if enabled else 'Without'} the middleware", flush=True)
    with backends() as variables, ExitStack() as stack:
        variables["EZTHROTTLE_ENABLED"] = str(enabled).lower()
        urls = [stack.enter_context(server(variables)) for _ in range(options.servers)]
        return asyncio.run(
            flood.measure(urls, jwt_secret=variables["JWT_SECRET"], calm_s=options.calm_s, flood_s=options.flood_s)
        )


def percentile(latencies_s: list[float], percent: int) -> str:
    latency_s = sorted(latencies_s)[math.ceil(len(latencies_s) * percent / 100) - 1]
    return "failed" if latency_s == math.inf else f"{latency_s * 1000:,.0f} ms"


def figures_of(result: flood.Result) -> dict[str, object]:
    quiet_s = result.calm_s + result.flooded_s
    return {
        "quiet customers, before the flood: p95": percentile(result.calm_s, 95),
        "quiet customers, in the flood: median": percentile(result.flooded_s, 50),
        "quiet customers, in the flood: p95": percentile(result.flooded_s, 95),
        "quiet customers, in the flood: slowest": percentile(result.flooded_s, 100),
        f"quiet customers: failed, or over {flood.TIMEOUT_S} s": f"{quiet_s.count(math.inf)} of {len(quiet_s)}",
        f"{flood.FLOODER}: reports served": result.reports[200],
        f"{flood.FLOODER}: rejected with a 429": result.reports[429],
        f"{flood.FLOODER}: failed": result.reports.total() - result.reports[200] - result.reports[429],
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--servers", type=int, default=3, help="how many, at most 12")
    parser.add_argument("--calm-s", type=int, default=10, help="seconds before the flood")
    parser.add_argument("--flood-s", type=int, default=20, help="seconds of the flood")
    options = parser.parse_args()
    if not 1 <= options.servers <= 12 or min(options.calm_s, options.flood_s) < 1:
        parser.error("there must be 1 to 12 servers, and each phase must last a second or more")
    if find_programs() is None:
        sys.exit(f"Cannot start: {MISSING}.\nFor example: apt-get install postgresql, or brew install postgresql")

    print(
        f"Servers: {options.servers}. Five quiet customers list their orders, {flood.QUIET_RPS} times a second in all."
        f"\nAfter {options.calm_s} s, {flood.FLOODER} asks for reports on {flood.FLOOD_CONNECTIONS} connections,"
        f" for {options.flood_s} s.\n"
    )
    without = figures_of(measure(options, enabled=False))
    with_it = figures_of(measure(options, enabled=True))

    print("\n" + ROW.format("", "without middleware", "with middleware"))
    for name in without:
        print(ROW.format(name, without[name], with_it[name]))


def interrupt(number: int, frame: object) -> None:
    """End the run as Ctrl-C does: asyncio cancels the traffic, and then the servers are stopped."""
    signal.signal(number, signal.SIG_IGN)  # make repeats the signal
    signal.raise_signal(signal.SIGINT)


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell's background job ignores it
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, interrupt)
    try:
        main()
    except KeyboardInterrupt:
        sys.exit("\nStopped.")
