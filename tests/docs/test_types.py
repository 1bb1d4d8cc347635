"""The Python that a newcomer copies first passes mypy and pyright."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.docs.blocks import ROOT, blocks_of, treatment

pytestmark = pytest.mark.slow

PAGES = ("README.md", "docs/tutorial.md")
CHECKERS = {"mypy": ["--check-untyped-defs"], "pyright": ["--pythonpath", sys.executable]}

OTHER_USES = """
from typing import assert_type

import httpx
import httpx2
import requests

from ezthrottle_provider.errors import QuotaExceededError
from ezthrottle_provider.httpx import AsyncEZThrottleTransport, EZThrottleTransport
from ezthrottle_provider.requests import EZThrottleAdapter

httpx.Client(mounts={"https://": EZThrottleTransport(httpx.HTTPTransport())})
httpx.AsyncClient(transport=AsyncEZThrottleTransport())
httpx2.Client(transport=EZThrottleTransport())
httpx2.AsyncClient(transport=AsyncEZThrottleTransport())
requests.Session().mount("https://", EZThrottleAdapter(max_wait=60))


def handle(error: QuotaExceededError) -> None:
    assert_type(error.refusal.retry_after_s, float)
"""
CONTROL = """
import httpx
from ezthrottle_provider.httpx import EZThrottleTransport

httpx.AsyncClient(transport=EZThrottleTransport())
"""


def write_blocks(folder: Path) -> None:
    for number, page in enumerate(PAGES):
        blocks = blocks_of(page, (ROOT / page).read_text(encoding="utf-8"))
        python = [block for block in blocks if block.language == "python"]
        assert python
        for block in python:
            (folder / f"page_{number}_line_{block.line}.py").write_text(block.code)
            # Another block may import this one.
            if name := treatment(block).file:
                (folder / name).write_text(block.code)


@pytest.mark.parametrize("checker", CHECKERS)
def test_only_the_control_has_a_type_error(checker: str, tmp_path: Path) -> None:
    write_blocks(tmp_path)
    (tmp_path / "other_uses.py").write_text(OTHER_USES)
    (tmp_path / "control.py").write_text(CONTROL)

    # Without this, pyright asks PyPI for its latest version.
    environment = {**os.environ, "PYRIGHT_PYTHON_IGNORE_WARNINGS": "1"}
    command = [sys.executable, "-m", checker, *CHECKERS[checker], "."]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)

    assert ["control"] == re.findall(r"(\w+)\.py:\d+\S* (?:- )?error:", done.stdout), done.stdout + done.stderr
