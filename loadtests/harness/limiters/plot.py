"""Draws the setups with Redis. It is a program of its own, because matplotlib is outside the project's environment.

PYTHONPATH=build/plot-packages python -m loadtests.harness.limiters.plot build/peers.json build/peers.png
"""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any, Final

from matplotlib.figure import Figure

_PANELS: Final = {
    "median_ms": "Quiet customer in a flood:\nmedian, ms\n(lower is better)",
    "p95_ms": "Quiet customer in a flood:\np95, ms\n(lower is better)",
    "lone_percent": "Lone customer's use of\nan idle service, %\n(higher is better)",
}
_BAR_HEIGHT: Final = 0.38


def draw(results: dict[str, Any], path: Path) -> None:
    """Draw the contents of ``peers.json``: a panel for each figure, and two bars for each framework."""
    with_redis = [row for row in results["rows"] if row["store"] == "Redis"]
    peers = [row for row in with_redis if row["limiter"] == "peer"]
    ours = [row for row in with_redis if row["limiter"] == "ours"]
    series = [
        (
            peers,
            -_BAR_HEIGHT / 2,
            "darkgray",
            f"usual limiter with Redis ({results['peer_per_s']}/s for each customer)",
        ),
        (ours, _BAR_HEIGHT / 2, "tab:blue", "ezthrottle with Redis (automatic limit)"),
    ]

    figure = Figure(figsize=(9.5, 3.8), layout="constrained")
    panels = figure.subplots(ncols=len(_PANELS), sharey=True)
    for panel, (key, title) in zip(panels, _PANELS.items(), strict=True):
        for rows, offset, color, label in series:
            positions = [number + offset for number in range(len(rows))]
            bars = panel.barh(positions, [row[key] for row in rows], _BAR_HEIGHT, color=color, label=label)
            panel.bar_label(bars, fmt="{:,.0f}", padding=3)
        panel.set_title(title, fontsize="medium", loc="left")
        panel.margins(x=0.3)
        panel.tick_params(left=False, bottom=False, labelbottom=False)
        panel.spines[["top", "right", "bottom"]].set_visible(False)

    medians, p95s, _ = panels
    medians.set_xlim(p95s.get_xlim())
    medians.set_yticks(range(len(peers)), [f"{row['framework']}\n({row['peer']})" for row in peers])
    medians.invert_yaxis()
    figure.legend(*medians.get_legend_handles_labels(), loc="outside lower center", ncols=2, frameon=False)
    figure.savefig(path, dpi=130)


if __name__ == "__main__":
    source, target = map(Path, sys.argv[1:])
    draw(json.loads(source.read_text(encoding="utf-8")), target)
