"""A benchmark's verdict: tables of its measurements, and each figure beside its goal, bound and control.

The goal is what the project aims for, and does not move with what is measured. The regression bound is what it has
reached, with room for noise. A missed goal is reported; a missed bound fails the run. A figure that is too noisy for a
bound may still have a goal, and is then no check.
"""

import math
import operator
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import starmap, zip_longest
from statistics import median
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from .trials import Trial

__all__ = [
    "ANY_NOISE",
    "FAILED",
    "INVALID",
    "LOW_NOISE",
    "REPORT_HEADING",
    "SKIPPED",
    "Check",
    "NoiseLimit",
    "Report",
    "missed_goals",
]

REPORT_HEADING: Final = "### Results"
_CHECK_COLUMNS: Final = ("Check", "Result", "Goal", "Goal met", "Bound", "Control", "Passed")
_GOAL_COLUMNS: Final = ("Only a goal", "Result", "Goal", "Goal met")
_NO_BOUND: Final = "none"
_GOAL_MISSED: Final = "MISSED"
FAILED, SKIPPED, INVALID = 1, 2, 3  # exit codes; a script that lacks a program says so and exits with SKIPPED
_SENSES: Final = {"≤": operator.le, "≥": operator.ge, "<": operator.lt, ">": operator.gt, "=": operator.eq}


class NoiseLimit(NamedTuple):
    """How much a run may be disturbed before it shows nothing either way."""

    lag_s: float  # p99 of the generator's own lateness
    others: float  # what other processes may take of the two cores, in parts of a core


LOW_NOISE: Final = NoiseLimit(lag_s=0.002, others=0.2)
# For figures that do not depend on the machine's speed, and for quick runs, whose controls show that they could fail.
ANY_NOISE: Final = NoiseLimit(lag_s=math.inf, others=math.inf)


@dataclass(frozen=True, slots=True)
class Check:
    """A figure and its regression bound. ``control`` is the same figure of a setup that must miss the bound."""

    value: float
    bound: float
    sense: str  # one of _SENSES
    control: float | None = None
    goal: float | None = None  # without one, the bound is also the goal

    def __post_init__(self) -> None:
        if math.isinf(self.bound):
            raise ValueError("a check needs a finite bound; without one, use goal_at_most, goal_at_least or figure")

    @property
    def holds(self) -> bool:
        """Whether the figure meets the bound and the control misses it. NaN in either fails the check."""
        meets = _SENSES[self.sense]
        if self.control is not None and (math.isnan(self.control) or meets(self.control, self.bound)):
            return False
        return bool(meets(self.value, self.bound))

    def cells(self) -> list[str]:
        """Return the text of the ``_CHECK_COLUMNS`` that follow the name."""
        goal = self.bound if self.goal is None else self.goal
        return [
            *_goal_cells(self.value, self.sense, goal),
            f"{self.sense} {_format(self.bound)}",
            "" if self.control is None else _format(self.control),
            "yes" if self.holds else "NO",
        ]


class Report:
    """Collects tables, figures and checks. A run that other processes disturbed is ``invalid``, whatever it found."""

    def __init__(self, title: str, *columns: str, max_noise: NoiseLimit = LOW_NOISE) -> None:
        self._max_noise = max_noise
        self._lag_s = self._others = 0.0
        self.checks: dict[str, Check] = {}
        self.invalid = ""
        self._goals: dict[str, list[str]] = {}  # without a bound: the cells that follow the name
        self._figures: dict[str, object] = {}
        self._tables: list[tuple[str, list[list[str]]]] = []  # the title and the rows; the first row is the header
        self.table(title, *columns)

    @property
    def ok(self) -> bool:
        """Whether the run is valid, checked something, and passed every check."""
        return not self.invalid and bool(self.checks) and all(check.holds for check in self.checks.values())

    def table(self, title: str, *columns: str) -> None:
        """Begin another table."""
        self._tables.append((title, [list(columns)]))

    def row(self, *cells: object) -> None:
        """Add a row to the last table."""
        self._tables[-1][1].append([f"{cell:.2f}" if isinstance(cell, float) else str(cell) for cell in cells])

    def figure(self, name: str, value: object) -> None:
        """Record a figure that has no bound."""
        self._figures[name] = value

    def figures(self, **values: object) -> None:
        """Record several figures that have no bound."""
        self._figures |= values

    def goal_at_most(self, name: str, value: float, goal: float) -> None:
        """Record a figure that has a goal and no bound. A miss is listed in the results, and fails nothing."""
        self._goals[name] = _goal_cells(value, "≤", goal)

    def goal_at_least(self, name: str, value: float, goal: float) -> None:
        """Like ``goal_at_most``, for a figure that should reach its goal."""
        self._goals[name] = _goal_cells(value, "≥", goal)

    def limits(self, trial: str, found: Mapping[str, float], **at_most: float) -> None:
        """Record all figures of a trial, and check the named ones against their upper bounds."""
        self._figures |= {f"{trial}: {name}": value for name, value in found.items()}
        for name, bound in at_most.items():
            self.at_most(f"{trial}: {name}", found[name], bound)

    def at_most(
        self, name: str, value: float, bound: float, *, goal: float | None = None, control: float | None = None
    ) -> None:
        """Check that a figure does not exceed its bound, and that the control does."""
        self.checks[name] = Check(value, bound, "≤", control, goal)

    def at_least(
        self, name: str, value: float, bound: float, *, goal: float | None = None, control: float | None = None
    ) -> None:
        """Check that a figure reaches its bound, and that the control does not."""
        self.checks[name] = Check(value, bound, "≥", control, goal)

    def below(
        self, name: str, value: float, bound: float, *, goal: float | None = None, control: float | None = None
    ) -> None:
        """Check that a figure does not reach its bound, and that the control does."""
        self.checks[name] = Check(value, bound, "<", control, goal)

    def above(
        self, name: str, value: float, bound: float, *, goal: float | None = None, control: float | None = None
    ) -> None:
        """Check that a figure exceeds its bound, and that the control does not."""
        self.checks[name] = Check(value, bound, ">", control, goal)

    def exactly(self, name: str, value: float, due: float, *, control: float | None = None) -> None:
        """Check that a figure has the expected value, and that the control has another."""
        self.checks[name] = Check(value, due, "=", control)

    def include(self, other: Report) -> None:
        """Add the tables, figures, goals and checks of another report, whose names must differ from those here."""
        self._tables += other._tables
        self._figures |= other._figures
        self._goals |= other._goals
        self.checks |= other.checks
        self.invalid = self.invalid or other.invalid

    def disturbed(self, trials: Iterable[Trial]) -> None:
        """Mark the run as invalid if the load generator was late in these trials, or other processes took the cores."""
        trials = list(trials)
        self._lag_s = max(self._lag_s, *(trial.lag_s for trial in trials))
        self._others = max(
            self._others, median(trial.others for trial in trials)
        )  # the kernel counts in steps of 10 ms
        self.figure("lag of the load generator, p99 in ms", round(self._lag_s * 1e3, 3))
        self.figure("cores taken by other processes", round(self._others, 3))
        if self._lag_s > self._max_noise.lag_s:
            self.invalid = f"the load generator itself was late (p99 {self._lag_s * 1e3:.1f} ms)"
        elif self._others > self._max_noise.others:
            self.invalid = f"other processes took {self._others:.0%} of a core"

    def show(self) -> int:
        """Print the report as Markdown after ``REPORT_HEADING``; return the exit code: 0, ``FAILED`` or ``INVALID``."""
        checks = [[name, *check.cells()] for name, check in self.checks.items()]
        parts = [REPORT_HEADING]
        parts += [f"{title}:\n\n{_markdown_table(rows)}" for title, rows in self._tables if len(rows) > 1]
        parts.append(_markdown_table([_CHECK_COLUMNS, *checks]))
        if goals := [[name, *cells] for name, cells in self._goals.items()]:
            parts.append(_markdown_table([_GOAL_COLUMNS, *goals]))
        if figures := [[name, str(value)] for name, value in self._figures.items() if name not in self.checks]:
            parts.append(_markdown_table([["Without a bound", "Result"], *figures], is_aligned=False))
        if self.invalid:
            parts.append(f"The run is invalid because the machine was busy: {self.invalid}.")
        print("", *parts, sep="\n\n", flush=True)
        return INVALID if self.invalid else 0 if self.ok else FAILED


def missed_goals(markdown: str) -> list[dict[str, str]]:
    """Return the figures of a printed report that miss their goal, each as its cells by the columns of a check."""
    missed = []
    for line in markdown.splitlines():
        cells = [cell.strip() for cell in re.split(r"(?<!\\)\|", line)[1:-1]]
        if len(cells) == len(_GOAL_COLUMNS):
            cells += [_NO_BOUND, "", ""]
        if len(cells) == len(_CHECK_COLUMNS) and _GOAL_MISSED in cells:
            missed.append(dict(zip(_CHECK_COLUMNS, cells, strict=True)))
    return missed


def _goal_cells(value: float, sense: str, goal: float) -> list[str]:
    is_met = _SENSES[sense](value, goal)
    return [_format(value), f"{sense} {_format(goal)}", "yes" if is_met else _GOAL_MISSED]


def _format(value: float) -> str:
    return f"{value:,.0f}" if abs(value) >= 1000 else f"{value:.4g}"


def _markdown_table(rows: Sequence[Sequence[str]], *, is_aligned: bool = True) -> str:
    """Return a table. With aligned columns it also reads well in a terminal, unless a cell is very long."""
    cells = [[cell.replace("|", "\\|").replace("\n", " ") for cell in row] for row in rows]
    widths = [max(3, *map(len, column)) if is_aligned else 3 for column in zip_longest(*cells, fillvalue="")]
    cells.insert(1, ["-" * width for width in widths])
    padded = (starmap(str.ljust, zip_longest(row, widths, fillvalue="")) for row in cells)
    return "\n".join(f"| {' | '.join(row)} |" for row in padded)
