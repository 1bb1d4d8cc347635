"""``worker`` and ``serve`` at a signal: calls end, unless a second one comes."""

from __future__ import annotations

import asyncio
import signal
from pathlib import Path

import pytest
from aiohttp import web

from ezthrottle_provider import EZThrottle
from tests.helpers import until
from tests.outbound.apis import API
from tests.released.programs import TODAY, Programs

COMMANDS = {"worker": ("worker",), "serve": ("serve", "--port", "0")}


@pytest.mark.slow
@pytest.mark.parametrize("command", COMMANDS)
@pytest.mark.parametrize(
    ("options", "signals", "takes_s", "reason"),
    [
        ((), [signal.SIGTERM], 1.5, ""),
        ((), [signal.SIGINT], 1.5, ""),
        (("--grace", "0.2"), [signal.SIGTERM], 600, "outcome_unknown"),
        (("--grace", "600"), [signal.SIGTERM, signal.SIGTERM], 600, "outcome_unknown"),
    ],
)
def test_a_signal_lets_a_payment_end(
    tmp_path: Path, destination: API, command: str, options: tuple, signals: list, takes_s: float, reason: str
) -> None:
    async def pay(_: web.Request) -> web.Response:
        await asyncio.sleep(takes_s)
        return web.Response()

    destination.always = pay
    (tmp_path / "ezthrottle.toml").write_text("[outbound]\nallow_private = true")
    store = f"sqlite:///{tmp_path}/ezthrottle.db"
    with EZThrottle(store=store, idle=True) as client:
        job_id = client.submit_job(url=destination.url, method="POST")["job_id"]
    with Programs(tmp_path) as programs:
        program = programs.command(TODAY, *COMMANDS[command], *options)
        until(lambda: destination.calls and "unning" in program.said)
        for number in signals:
            program.process.send_signal(number)
            until(lambda: "stopping" in program.said or "Shutting down" in program.said)
        until(lambda: not program.runs)
        assert "Traceback" not in program.said
    with EZThrottle(store=store) as client:
        assert (reason, 1) == (client.wait(job_id, 30).reason, len(destination.calls))


@pytest.mark.slow
@pytest.mark.parametrize("command", COMMANDS)
def test_a_store_that_cannot_be_opened_is_one_sentence(tmp_path: Path, command: str) -> None:
    (tmp_path / "ezthrottle.db").mkdir()
    with Programs(tmp_path) as programs:
        program = programs.command(TODAY, *COMMANDS[command])
        assert 2 == program.process.wait(60)
        [line] = program.said.splitlines()
    assert "cannot open ezthrottle.db" in line
