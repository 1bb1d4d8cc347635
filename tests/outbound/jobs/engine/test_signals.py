"""After a signal, ``worker`` and ``serve`` let requests in flight finish, unless a second signal arrives."""

import threading
import time
from functools import partial
from pathlib import Path
from signal import SIGINT, SIGTERM

import pytest

from ezthrottle_provider import EZThrottle
from tests.released.programs import TODAY, Programs
from testsupport.helpers import until
from testsupport.outbound.fake_api import API, respond_when

COMMANDS = {"worker": ("worker",), "serve": ("serve", "--port", "0")}
extended = partial(pytest.param, marks=pytest.mark.extended)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("command", "options", "signals", "reason"),
    [
        ("serve", (), [SIGTERM], ""),
        extended("worker", ("--grace", "600"), [SIGTERM, SIGTERM], "outcome_unknown"),
        extended("worker", (), [SIGTERM], ""),
        extended("serve", ("--grace", "600"), [SIGTERM, SIGTERM], "outcome_unknown"),
        *(extended(command, (), [SIGINT], "") for command in COMMANDS),
        *(extended(command, ("--grace", "0.2"), [SIGTERM], "outcome_unknown") for command in COMMANDS),
    ],
)
def test_signal_lets_requests_finish_within_the_grace_period(
    tmp_path: Path, destination: API, command: str, options: tuple, signals: list, reason: str
) -> None:
    is_paid = threading.Event()
    destination.always = respond_when(is_paid.is_set)
    (tmp_path / "ezthrottle.toml").write_text("[outbound]\nallow_private = true")
    store = f"sqlite:///{tmp_path}/ezthrottle.db"
    with EZThrottle(store=store, idle=True) as client:
        job_id = client.submit_job(url=destination.url, method="POST")["job_id"]
    with Programs(tmp_path) as programs:
        program = programs.command(TODAY, *COMMANDS[command], *options)
        until(lambda: destination.calls and "unning" in program.output)
        for number in signals:
            program.process.send_signal(number)
            until(lambda: "stopping" in program.output or "Shutting down" in program.output)
        if not reason:
            # A program that does not wait would abort the request within this time.
            time.sleep(0.5)
            is_paid.set()
        until(lambda: not program.runs)
        assert "Traceback" not in program.output
    with EZThrottle(store=store) as client:
        assert (reason, 1) == (client.wait(job_id, 30).reason, len(destination.calls))


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.parametrize("command", COMMANDS)
def test_store_that_cannot_be_opened_is_reported_in_one_line(tmp_path: Path, command: str) -> None:
    (tmp_path / "ezthrottle.db").mkdir()
    with Programs(tmp_path) as programs:
        program = programs.command(TODAY, *COMMANDS[command])
        assert 2 == program.process.wait(60)
        [line] = program.output.splitlines()
    assert "cannot open ezthrottle.db" in line
