"""Stands for the programs that a page's bash blocks start: ``command.py ENVIRONMENT NAME ARGUMENTS``.

A server is started, and the block goes on when it takes requests. An installation is checked and not made: all is
there.
"""

import json
import os
import re
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

PROJECT = "ezthrottle-provider"
SERVERS = ("uvicorn", "gunicorn", "waitress-serve", "granian", "hypercorn", "daphne")
SERVING = {("ezthrottle", "serve"), ("ezthrottle", "gateway"), ("flask", "run")}
ENDLESS = {("ezthrottle", "worker"), ("ezthrottle", "top")}  # they run until they are stopped, and listen nowhere
RUNS_FOR_S = 1.0
STARTS_WITHIN_S = 20.0


def install(arguments: list[str]) -> None:
    """Check what ``pip install`` is asked for: each of our extras exists, and options are known."""
    from importlib.metadata import metadata  # not at the top: every command would wait for these

    from packaging.requirements import Requirement

    assert "install" == arguments[0], arguments
    known = set(metadata(PROJECT).get_all("Provides-Extra") or ())
    wanted = [argument for argument in arguments[1:] if not argument.startswith("-")]
    assert wanted, "nothing to install"
    for argument in wanted:
        assert "://" not in argument, "the manual knows no address of the package"
        if argument.startswith("."):
            folder, bracket, names = argument.partition("[")
            assert folder in (".", f"../{PROJECT}"), f"the clone is not in {folder}"
            extras = Requirement(PROJECT + bracket + names).extras
            assert extras <= known, f"no such extra: {extras - known}"
        else:
            assert Requirement(argument).name != PROJECT, "the package is not on PyPI"
    options = [argument for argument in arguments[1:] if argument.startswith("-")]
    if options:
        help_text = subprocess.run(
            [sys.executable, "-m", "pip", "install", "--help"], capture_output=True, text=True
        ).stdout
        unknown = [option for option in options if not re.search(rf"(?<![\w-]){re.escape(option)}(?![\w-])", help_text)]
        assert not unknown, f"pip has no {unknown}"


def serve(program: str, arguments: list[str]) -> None:
    """Start a server, and return once it listens (``sitecustomize`` says so); the page's end ends it.

    One that the page has started before is stopped first, as a reader would.
    """
    running = Path(f"{os.environ['DOCS_MACHINE']}/{Path(program).name}.pid")
    if running.exists():
        stop(int(running.read_text()))
    log = Path(f"{os.environ['DOCS_MACHINE']}/server-{os.getpid()}.log")
    with log.open("w") as output:
        server = subprocess.Popen([program, *arguments], stdin=subprocess.DEVNULL, stdout=output, stderr=output)
    give_up = time.monotonic() + STARTS_WITHIN_S
    running.write_text(str(server.pid))
    enough = time.monotonic() + RUNS_FOR_S if (Path(program).name, *arguments[:1]) in ENDLESS else give_up
    while not Path(f"{os.environ['DOCS_MACHINE']}/listening-{server.pid}").exists() and time.monotonic() < enough:
        assert server.poll() is None, f"it has ended:\n{log.read_text()}"
        assert time.monotonic() < give_up, f"it does not listen:\n{log.read_text()}"
        time.sleep(0.05)


def stop(pid: int) -> None:
    """Stop a server, and return when it is gone."""
    with suppress(ProcessLookupError):
        while True:
            os.kill(pid, signal.SIGTERM)
            time.sleep(0.1)


def run(program: str, arguments: tuple[str, ...]) -> None:
    """Become a program that ends by itself."""
    if Path(program).name == "ezthrottle":
        os.execv(sys.executable, [sys.executable, "-IS", Path(__file__).with_name("warm.py"), program, *arguments])
    os.execv(program, [program, *arguments])


def main(environment: str, name: str, *arguments: str) -> None:
    program = f"{environment}/bin/{name}"
    if name.startswith("pip"):
        install(list(arguments))
    elif name in SERVERS or (name, *arguments[:1]) in SERVING | ENDLESS:
        if {"--help", "--drain", "--once"} & set(arguments):
            run(program, arguments)
        serve(program, list(arguments))
    elif name == "locust":
        # gevent has sockets of its own, which ``sitecustomize`` does not redirect.
        port = json.loads(os.environ["DOCS_PORTS"])["8000"]
        run(program, (*arguments, "--host", f"http://127.0.0.1:{port}"))
    elif name.startswith("python") and arguments[:2] == ("-m", "venv"):
        Path(arguments[2]).mkdir()
        Path(arguments[2], "bin").symlink_to(Path(os.environ["DOCS_MACHINE"], "bin"))
    else:
        run(program, arguments)


main(*sys.argv[1:])
