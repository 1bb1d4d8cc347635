"""Shows the measurements of the demo, while it runs and at its end."""

from __future__ import annotations

import math
from collections.abc import Mapping

from rich import box
from rich.console import Console, Group
from rich.live import Live
from rich.table import Table
from rich.text import Text

from .processes import play
from .scenario import (
    ACTS,
    BASELINE,
    FAIR,
    IMPORTER,
    MAX_SLOWDOWN,
    QUIET,
    QUIET_RPS,
    ROLES,
    SCRAPER,
    SHARED,
    Act,
    ActResult,
    Role,
)


def summary(results: Mapping[Act, ActResult]) -> str:
    """Return the figures of a run in two sentences."""
    baseline, no_limiter, shared, fair = (f"{results[act].percentile(0.99):.0f} ms" for act in ACTS)
    before, after = (results[act].served[IMPORTER] / max(1, results[act].served[SCRAPER]) for act in (SHARED, FAIR))
    return (
        f"99 of 100 requests of the quiet customers completed within {baseline} alone, {no_limiter} without a limiter, "
        f"{shared} in one shared queue and {fair} with fair queues. The importer pays for 4 times the share of the "
        f"scraper: it was served {before:.1f} times as often in the shared queue, {after:.1f} times with fair queues."
    )


def results_table(results: Mapping[Act, ActResult]) -> Table:
    """Return a table with a row per customer and a column per act. It fits a terminal of 80 by 24."""
    title = "Response times in ms: p50 / p99 (half / 99 of 100 were faster)"
    table = Table("Customer", title=title, title_style="bold", box=box.SIMPLE, show_edge=False)
    for act in ACTS:
        table.add_column(act.title, justify="right", min_width=12)

    for role in ROLES:
        sends = f"{role.connections} connections" if role.connections else f"{QUIET_RPS} requests/s"
        name = Text.assemble((role.name, "bold"), f" ({role.tier})\n", (sends, "dim"))
        table.add_row(name, *(_cell(results, act, role) for act in ACTS), end_section=role is QUIET[-1])
    return table


def _cell(results: Mapping[Act, ActResult], act: Act, role: Role) -> Text:
    result = results.get(act)
    if result is None or not result.latencies_ms[role]:
        return Text("-", style="dim")

    p99 = result.percentile(0.99, role)
    style = ""
    if act is not BASELINE and role in QUIET:
        style = "bold green" if p99 <= MAX_SLOWDOWN * results[BASELINE].percentile(0.99, role) else "bold red"
    return Text.assemble(
        (f"{result.percentile(0.5, role):.0f} / {p99:.0f}", style),
        (f"\n{result.served[role] / max(result.measured_s, 1e-9):.0f}/s served", "dim"),
        (f"\n{result.rejected[role]} rejected" if result.rejected[role] else "", "yellow"),
    )


def live_view(act: Act, results: Mapping[Act, ActResult]) -> Group:
    remaining_s = math.ceil(results[act].seconds - results[act].measured_s)
    state = f"{remaining_s} s left ..." if remaining_s else "waiting for the last responses ..."
    return Group(Text.assemble((act.text, "bold"), f"\n{state}"), results_table(results))


def play_all(console: Console, seconds: float) -> dict[Act, ActResult]:
    """Run all acts. Shows a live table on a terminal, and otherwise prints two lines per act."""
    results: dict[Act, ActResult] = {}
    is_live = console.is_terminal and not console.is_dumb_terminal
    with Live(console=console, auto_refresh=False, transient=True) as live:
        for act in ACTS:
            if not is_live:
                console.print(act.text)
            for result in play(act, act.time_share * seconds):
                results[act] = result
                if is_live:
                    live.update(live_view(act, results), refresh=True)
            if not is_live:
                p50, p99 = (results[act].percentile(quantile) for quantile in (0.5, 0.99))
                console.print(f"  quiet customers: p50 {p50:.0f} ms, p99 {p99:.0f} ms")
    return results
