"""The comparison's rows, and the files in ``build/`` that the manual shows."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

from testsupport.helpers import ROOT

from . import packages
from .flood import Service
from .setups import Setup

COLUMNS: Final = (
    "App",
    "Limiter",
    "Quiet median in a flood",
    "Quiet p95",
    "Lone customer's use",
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Row:
    """A setup's measurements. The last is relative to the app without a limiter."""

    setup: Setup
    service: Service
    lone_percent: float

    def cells(self) -> list[str]:
        """Return the text for each of ``COLUMNS``."""
        return [
            self.setup.framework.name,
            str(self.setup),
            f"{self.service.median_ms:,.0f} ms",
            f"{self.service.p95_ms:,.0f} ms",
            f"{self.lone_percent:.0f} %",
        ]


def write_table_and_plot(rows: Sequence[Row], *, peer_per_s: int) -> None:
    """Write ``peers.md``, ``peers.png``, and ``peers.json`` from which the plot is drawn."""
    folder = ROOT / "build"
    lines = [COLUMNS, ["---"] * len(COLUMNS), *(row.cells() for row in rows)]
    markdown = "".join(f"| {' | '.join(cells)} |\n" for cells in lines)
    (folder / "peers.md").write_text(markdown, encoding="utf-8")

    results = {"peer_per_s": peer_per_s, "rows": [_for_plot(row) for row in rows]}
    (folder / "peers.json").write_text(json.dumps(results, indent=2), encoding="utf-8")

    command = [sys.executable, "-m", "loadtests.harness.limiters.plot", folder / "peers.json", folder / "peers.png"]
    subprocess.run(command, cwd=ROOT, env={**os.environ, "PYTHONPATH": str(packages.for_plot())}, check=True)


def _for_plot(row: Row) -> dict[str, Any]:
    return {
        "framework": row.setup.framework.name,
        "peer": row.setup.framework.peer,
        "limiter": row.setup.limiter,
        "store": row.setup.store,
        "median_ms": row.service.median_ms,
        "p95_ms": row.service.p95_ms,
        "lone_percent": row.lone_percent,
    }
