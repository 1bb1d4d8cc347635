"""Compare two surfaces: each change that can break a program is one line of plain words. Additions break none."""

import ast
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from types import MappingProxyType
from typing import Any, Final

__all__ = ["breaking_changes"]

KINDS: Final = MappingProxyType(
    {
        "names": "name",
        "objects": "object",
        "jobs": "function",
        "reasons": "reason",
        "limits": "limit",
        "commands": "command",
        "config": "key",
        "problems": "id",
        "routes": "route",
        "events": "event",
        "headers": "message",
        "metrics": "metric",
        "loggers": "logger",
    }
)
"""The word for one thing of each kind."""

PARTS: Final = MappingProxyType(
    {
        "attributes": "attribute {} is gone",
        "methods": "method {} is gone",
        "bases": "is no longer a {}",
        "options": "option {} is gone",
        "choices": "no longer accepts {}",
        "accepts": "no longer accepts {}",
        "fields": "field {} is gone",
        "responses": "response {} is gone",
        "headers": "header {} is gone",
        "labels": "label {} is gone",
        "causes": "is no longer the reason when {}",
    }
)
"""Lists of names, or mappings from names to descriptions, with the message for a missing name."""

FACTS: Final = MappingProxyType(
    {
        "takes a value": "takes a value was {0}, is {1}",
        "repeatable": "can be given only once now",
        "variable": "is no longer set by {0}",
    }
)
"""Single values that must stay equal, with the message for a change."""

SIGNATURES: Final = ("signature", "arguments")


def breaking_changes(
    released: Mapping[str, Mapping[str, Any]], today: Mapping[str, Mapping[str, Any]]
) -> Iterator[str]:
    """Yield a line for each breaking change. Changed defaults read ``THING: default of NAME was A, is B``."""
    for kind, things in released.items():
        for name, thing in things.items():
            now = today.get(kind, {}).get(name)
            if now is None:
                yield f"{name}: this {KINDS[kind]} is gone"
            else:
                yield from _thing(name, thing, now)


def _thing(name: str, old: Mapping[str, Any], new: Mapping[str, Any]) -> Iterator[str]:
    for aspect, before in old.items():
        after = new.get(aspect)
        if aspect in PARTS:
            yield from _parts(name, aspect, before, after or ())
        elif aspect in SIGNATURES:
            yield from _signature(name, before, after) if after else (f"{name}: can no longer be called",)
        elif aspect in FACTS and before != after:
            yield f"{name}: {FACTS[aspect].format(before, after)}"
        elif aspect == "default" and before != after and "required" not in new:
            yield f"{name}: default was {before!r}, is {after!r}"
    required = new.get("required", ())
    was_required = old.get("required", ())
    if required is True:
        yield from () if was_required else (f"{name}: is required now",)
    else:
        yield from (f"{name}: field {field} is required now" for field in required if field not in was_required)


def _parts(name: str, aspect: str, old: Any, new: Any) -> Iterator[str]:
    for part in old:
        if part not in new:
            yield f"{name}: {PARTS[aspect].format(part)}"
        elif aspect == "methods":
            yield from _signature(f"{name}.{part}", old[part], new[part])
        elif isinstance(old, Mapping):
            yield from _thing(f"{name} {part}", old[part], new[part])


@dataclass(frozen=True, slots=True)
class _Parameter:
    """``position`` counts from 1; 0: keyword-only. ``keyword``: it can be given by name."""

    name: str
    position: int
    keyword: bool
    default: str | None


@dataclass(frozen=True, slots=True)
class _Signature:
    """``variadic`` holds ``*`` and ``**`` as far as the signature has them."""

    parameters: Sequence[_Parameter]
    variadic: frozenset[str]
    is_async: bool


@lru_cache(maxsize=10_000)
def _parse(text: str) -> _Signature:
    (function,) = ast.parse(f"def f{text.removeprefix('async ')}: ...").body
    assert isinstance(function, ast.FunctionDef)
    given = function.args
    positional = [*given.posonlyargs, *given.args]
    defaults = [*[None] * (len(positional) - len(given.defaults)), *given.defaults, *given.kw_defaults]
    parameters = [
        _Parameter(
            name=one.arg,
            position=number if number <= len(positional) else 0,
            keyword=number > len(given.posonlyargs),
            default=None if default is None else ast.unparse(default),
        )
        for number, (one, default) in enumerate(zip([*positional, *given.kwonlyargs], defaults, strict=True), 1)
    ]
    variadic = {stars for stars, found in (("*", given.vararg), ("**", given.kwarg)) if found}
    return _Signature(parameters, frozenset(variadic), text.startswith("async "))


def _signature(name: str, old: str, new: str) -> Iterator[str]:
    """Yield the changes that make a call invalid, or give an argument to another parameter."""
    before = _parse(old)
    after = _parse(new)
    if before.is_async != after.is_async:
        yield f"{name}: is {'no longer' if before.is_async else 'now'} async"
    by_name = {one.name: one for one in after.parameters if one.keyword}
    by_position = {one.position: one for one in after.parameters if one.position}
    matched = set()
    for one in before.parameters:
        found = by_name.get(one.name) if one.keyword else by_position.get(one.position)
        if found is None:
            if (one.position and one.keyword) or ("**" if one.keyword else "*") not in after.variadic:
                yield f"{name}: parameter {one.name} is gone"
            continue
        matched.add(found.name)
        if one.position and found.position != one.position:
            place = f"number {found.position} now, not {one.position}" if found.position else "keyword-only now"
            yield f"{name}: parameter {one.name} is {place}"
        if one.default is not None and found.default is None:
            yield f"{name}: parameter {one.name} is required now"
        elif one.default is not None and one.default != found.default:
            yield f"{name}: default of {one.name} was {one.default}, is {found.default}"
    for stars in sorted(before.variadic - after.variadic):
        yield f"{name}: no longer accepts further {'keywords' if stars == '**' else 'arguments'}"
    for one in after.parameters:
        if one.default is None and one.name not in matched:
            yield f"{name}: parameter {one.name} is new and required"
