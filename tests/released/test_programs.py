"""Programs that users wrote against a released commit run unchanged on today's packages."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest
from aiohttp import web

from tests.released.programs import TODAY
from tests.released.results import output_of
from tests.released.server import serving, wait_until_ready
from testsupport.outbound.fake_api import API, api
from testsupport.releases import environment_of, source_of

HERE: Final = Path(__file__).parent

# All programs share a process: most of the time goes into imports.
RUN_ALL: Final = "import runpy, sys; [runpy.run_path(path, run_name='__main__') for path in sys.argv[2:]]"

each_manual_program = pytest.mark.parametrize(
    "program", sorted(HERE.glob("*/manual/*.py")), ids=lambda path: f"{path.parents[1].name}-{path.stem}"
)

pytestmark = pytest.mark.slow


@pytest.fixture
def destination() -> Iterator[API]:
    """An API that also receives a webhook at ``/deliver``, and returns it at ``/delivered``."""
    deliveries: asyncio.Queue[object] = asyncio.Queue()

    async def answer(request: web.Request) -> web.Response:
        if request.path == "/deliver":
            deliveries.put_nowait({"body": await request.text(), "headers": dict(request.headers)})
        return web.json_response(await deliveries.get() if request.path == "/delivered" else {"ok": True})

    with api() as made:
        made.always = answer
        yield made


def test_the_programs_of_every_release_still_run(destination: API, tmp_path: Path) -> None:
    programs = sorted(str(path) for path in HERE.glob("*/*.py") if path.name != "remote.py")
    command = [sys.executable, "-W", "error", "-c", RUN_ALL, destination.url, *programs]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert 0 == done.returncode, done.stderr


@each_manual_program
def test_a_program_from_a_manual_prints_what_it_did_on_its_release(program: Path) -> None:
    assert program.with_suffix(".txt").read_text(encoding="utf-8") == output_of(program, TODAY)


@pytest.mark.extended
@each_manual_program
def test_control_the_release_prints_what_is_recorded(program: Path) -> None:
    release = source_of(program.parents[1].name)
    assert program.with_suffix(".txt").read_text(encoding="utf-8") == output_of(program, release)


@pytest.mark.extended
def test_a_released_client_works_with_todays_server(released: Path, destination: API, tmp_path: Path) -> None:
    theirs = environment_of(released)
    with serving(tmp_path) as server:
        wait_until_ready(server)
        command = [sys.executable, str(HERE / released.name / "remote.py"), destination.url, str(server.base_url)]
        done = subprocess.run(command, env=theirs, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert 0 == done.returncode, done.stderr
