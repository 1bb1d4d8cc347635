"""The command line of every benchmark and fault run: a plan goes in, a report and an exit code come out."""

import argparse
import os
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import fields, is_dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from types import UnionType
from typing import Any, NoReturn, get_args, get_origin, get_type_hints

from .reports import Report
from .servers import Placement, stack

__all__ = ["pinned", "run"]


def run[Plan](
    measure: Callable[[Plan], Report], full: Plan, quick: Plan | None = None, *, argv: Sequence[str] | None = None
) -> NoReturn:
    """Measure by the plan that the command line asks for, show the report, and exit with its code.

    A plan is a dataclass. Each field that is a number, a text, a path, a switch or a tuple of such is an option, and
    its ``metadata`` goes to ``add_argument``. An option also sets the fields of its name in the plans inside.
    """
    parser = argparse.ArgumentParser(
        description=sys.modules["__main__"].__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        argument_default=argparse.SUPPRESS,
    )
    if quick is not None:
        parser.add_argument("--quick", action="store_true", help="the short plan")
    for name, how in dict(_options(full)).items():
        parser.add_argument("--" + name.replace("_", "-"), **how)
    given = vars(parser.parse_args(argv))
    plan = _changed(quick if given.pop("quick", False) else full, given)
    # The machine must not remember the benchmark's stores as those of an app in this folder.
    with TemporaryDirectory() as folder:
        os.environ["XDG_STATE_HOME"] = folder
        report = measure(plan)
    values = {field.name: getattr(plan, field.name) for field in fields(plan)}
    numbers = [f"{name} {value}" for name, value in values.items() if isinstance(value, int | float)]
    if numbers:
        report.figure("plan", ", ".join(numbers))
    sys.exit(report.show())


def pinned[Plan](measure: Callable[[Plan, Placement], Report]) -> Callable[[Plan], Report]:
    """Give a measurement its ``Placement``. Only for those that want it: all that they start is bound to one core."""

    def placed(plan: Plan) -> Report:
        with Placement() as placement:
            report = measure(plan, placement)
        report.figure("servers", f"{stack()}, {placement}")
        return report

    return placed


def _options(plan: Any) -> Iterator[tuple[str, dict[str, Any]]]:
    hints = get_type_hints(type(plan))
    for field in fields(plan):
        kind = hints[field.name]
        value = getattr(plan, field.name)
        how = {"help": f"{value} in the full plan".replace("%", "%%"), **field.metadata}
        if get_origin(kind) is UnionType:  # X | None
            kind = get_args(kind)[0]
        if get_origin(kind) is tuple and get_args(kind)[-1] is ...:
            kind = get_args(kind)[0]
            how = {**how, "nargs": "+", "action": "extend"}
        if is_dataclass(value):
            yield from _options(value)
        elif kind is bool:
            yield field.name, {**how, "action": argparse.BooleanOptionalAction}
        elif kind in (int, float, str, Path):
            yield field.name, {**how, "type": kind}


def _changed(plan: Any, given: Mapping[str, Any]) -> Any:
    changes = {}
    for field in fields(plan):
        value = given.get(field.name, getattr(plan, field.name))
        if is_dataclass(value):
            changes[field.name] = _changed(value, given)
        elif field.name in given:
            changes[field.name] = tuple(value) if isinstance(value, list) else value
    return replace(plan, **changes) if changes else plan
