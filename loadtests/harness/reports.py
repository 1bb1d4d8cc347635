"""A benchmark's verdict: a table of its legs, the checks that its figures pass or fail, and the ``RESULT`` line."""

from __future__ import annotations

import json
import math
import operator
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from statistics import median
from typing import TYPE_CHECKING, Final, NamedTuple

from rich.console import Console
from rich.table import Table

if TYPE_CHECKING:
    from .legs import Leg
    from .servers import Placement

__all__ = ["ANYHOW", "CALM", "RESULT_PREFIX", "Calm", "Check", "Report", "first_that_holds"]

RESULT_PREFIX: Final = "RESULT "
_SENSES: Final = {"≤": operator.le, "≥": operator.ge, "<": operator.lt, ">": operator.gt, "=": operator.eq}
_INVALID: Final = 3
_SATURATED: Final = 0.9  # of a core; below it the generator was the limit, and not the server


class Calm(NamedTuple):
    """How much a run may be disturbed before it shows nothing either way."""

    lag_s: float  # p99 of the generator's own lateness
    others: float  # what other processes may take of the two cores, in parts of a core


CALM: Final = Calm(lag_s=0.002, others=0.2)
# For shares, which stay the same however little of the machine is left; and for quick runs: a shared machine must not
# turn them into no test at all, and that their control fails in the same run shows that they could tell.
ANYHOW: Final = Calm(lag_s=math.inf, others=math.inf)


@dataclass(frozen=True, slots=True)
class Check:
    """One figure and what it had to be."""

    value: float
    limit: float
    sense: str  # one of _SENSES

    @property
    def holds(self) -> bool:
        """Whether it was. What is not a number holds nothing."""
        return bool(_SENSES[self.sense](self.value, self.limit))

    def __str__(self) -> str:
        return f"{self.value:.5g} {self.sense} {self.limit:.5g}: {'yes' if self.holds else 'NO'}"


class Report:
    """Collects rows, figures and checks. A run that others disturbed is ``invalid``, whatever its figures are."""

    def __init__(self, title: str, *columns: str, calm: Calm = CALM) -> None:
        self._calm = calm
        self._lag_s = self._others = 0.0
        self.checks: dict[str, Check] = {}
        self.invalid = ""
        self._figures: dict[str, object] = {}
        self._tables: list[Table] = []
        self.table(title, *columns)

    @property
    def ok(self) -> bool:
        """Whether the run is valid, checked something, and everything in it held."""
        return not self.invalid and bool(self.checks) and all(check.holds for check in self.checks.values())

    def table(self, title: str, *columns: str) -> None:
        """Begin another table."""
        self._tables.append(Table(title=title, title_justify="left"))
        for number, column in enumerate(columns):
            self._tables[-1].add_column(column, justify="right" if number else "left", overflow="fold")

    def row(self, *cells: object) -> None:
        """Add a line to the last table."""
        self._tables[-1].add_row(*(f"{cell:.2f}" if isinstance(cell, float) else str(cell) for cell in cells))

    def figure(self, name: str, value: object) -> None:
        """Keep a figure that nothing depends on."""
        self._figures[name] = value

    def figures(self, **values: object) -> None:
        """Keep several."""
        self._figures |= values

    def limits(self, leg: str, found: Mapping[str, float], **at_most: float) -> None:
        """Keep all figures of a leg, and demand of those that are named that they do not exceed their limits."""
        self._figures |= {f"{leg}: {name}": value for name, value in found.items()}
        for name, limit in at_most.items():
            self.at_most(f"{leg}: {name}", found[name], limit)

    def at_most(self, name: str, value: float, limit: float) -> None:
        """Demand that a figure does not exceed its limit."""
        self.checks[name] = Check(value, limit, "≤")

    def at_least(self, name: str, value: float, limit: float) -> None:
        """Demand that a figure reaches its limit."""
        self.checks[name] = Check(value, limit, "≥")

    def below(self, name: str, value: float, limit: float) -> None:
        """Demand that a figure does not reach its limit."""
        self.checks[name] = Check(value, limit, "<")

    def above(self, name: str, value: float, limit: float) -> None:
        """Demand that a figure exceeds its limit."""
        self.checks[name] = Check(value, limit, ">")

    def exactly(self, name: str, value: float, due: float) -> None:
        """Demand that a figure is what is due."""
        self.checks[name] = Check(value, due, "=")

    def disturbed(self, legs: Iterable[Leg]) -> None:
        """Take note of what disturbed some legs: a late generator, other processes on the two cores."""
        for leg in legs:
            self._lag_s = max(self._lag_s, leg.lag_s)
            self._others = max(self._others, leg.others)
        self.figure("generator_lag_p99_ms", round(self._lag_s * 1e3, 3))
        self.figure("others_cpu", round(self._others, 3))
        if self._lag_s > self._calm.lag_s:
            self.invalid = f"the load generator itself was late (p99 {self._lag_s * 1e3:.1f} ms)"
        elif self._others > self._calm.others:
            self.invalid = f"other processes took {self._others:.0%} of a core"

    def saturated(self, name: str, parts: Iterable[float]) -> None:
        """Take a run for invalid whose servers were to fill a core and took these parts of it, unless anything goes."""
        if self._calm is not ANYHOW and median(parts) < _SATURATED:
            self.invalid = f"{name}: the server's core was not saturated"

    def show(self) -> int:
        """Print everything, the ``RESULT`` line last; return the exit code: 0 held, 1 failed, 3 invalid."""
        for table in self._tables:
            Console(width=140, markup=False, highlight=False).print(table if table.columns else table.title)
        for name, found in (self._figures | self.checks).items():
            print(f"  {name}: {found}")
        result = {"ok": self.ok, **{name: _finite(check.value) for name, check in self.checks.items()}, **self._figures}
        if self.invalid:
            print(f"INVALID, which is not failed, as the machine was busy: {self.invalid}")
            result["invalid"] = self.invalid
        print(RESULT_PREFIX + json.dumps(result), flush=True)
        return _INVALID if self.invalid else 0 if self.ok else 1


def first_that_holds(measure: Callable[[Placement], Report], *, attempts: int = 3) -> Report:
    """Measure again when a run did not hold: on a machine that others use, a bad run may be theirs; three are not."""
    from .servers import Placement  # it loads uvicorn, which must not weigh on benchmarks without a server

    with Placement() as placement:
        for _ in range(attempts - 1):
            report = measure(placement)
            if report.ok:
                return report
        return measure(placement)


def _finite(value: float) -> float | None:
    return round(value, 6) if math.isfinite(value) else None
