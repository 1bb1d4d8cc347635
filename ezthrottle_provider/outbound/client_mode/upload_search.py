"""Finds the streams that a function can reach, without running any code of the objects on the way.

The search follows partials, closures, defaults, the globals that the code names, bound objects, containers and
attributes. If the code names some attributes of an object, the others are *aside*: they may belong to other code, such
as a loop that reads ``self.file`` while its chunks are being sent.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import lru_cache, partial
from itertools import islice
from types import BuiltinFunctionType, CodeType, FunctionType, MemberDescriptorType, MethodType, ModuleType
from typing import Any, Final, NamedTuple

from .upload_streams import is_stream

_MAX_DEPTH: Final = 8
_MAX_DEPTH_ASIDE: Final = 2
_MAX_OBJECTS: Final = 1_000
_MAX_ITEMS: Final = 1_000  # of one container
_MAX_CACHED: Final = 512
_SCALARS: Final = frozenset({str, bytes, int, float, bool, type(None)})
# The streams in the objects of these packages and modules are logs, connections or scripted answers.
_SKIPPED_MODULES: Final = frozenset(
    "asyncio concurrent ezthrottle_provider logging socket ssl threading unittest "
    "aiohttp.connector httpcore httpcore2 urllib3.connectionpool urllib3.poolmanager".split()
)

Names = frozenset[str]


class Reached(NamedTuple):
    """An object on the way."""

    value: object
    names: Names  # of the globals and attributes that the code on the way uses
    steps_left: int
    is_aside: bool = False


def find_streams(function: object) -> Iterator[Reached]:
    """Yield the streams that a function can reach: the nearest first, and those that are aside last."""
    used = deque([Reached(function, frozenset(), _MAX_DEPTH)])
    aside: deque[Reached] = deque()
    seen: dict[int, object] = {}  # holds the objects, so that no id is reused

    while (used or aside) and len(seen) < _MAX_OBJECTS:
        reached = (used or aside).popleft()
        if id(reached.value) in seen:
            continue
        seen[id(reached.value)] = reached.value

        kind: type = type(reached.value)
        if is_stream(kind):
            yield reached
        elif reached.steps_left and len(used) < _MAX_OBJECTS:
            # Another thread may change a container meanwhile.
            with suppress(RuntimeError):
                for child in _children_of(reached):
                    (aside if child.is_aside else used).append(child)


def _children_of(parent: Reached) -> Iterator[Reached]:
    value = parent.value
    names = parent.names | _names_of_callable(value)
    steps_left = parent.steps_left - 1
    for item in islice(_items_of(value), _MAX_ITEMS):
        if type(item) not in _SCALARS:
            yield Reached(item, names, steps_left, parent.is_aside)

    kind: type = type(value)
    if not _has_own_attributes(kind):
        return
    attributes = _attributes_of(value)
    names_in_methods = _names_in_methods(kind, names) or _names_in_methods(kind, frozenset({"__call__"}))
    names |= names_in_methods
    is_used_whole = not names_in_methods and names.isdisjoint(attributes)
    for name, item in attributes.items():
        if type(item) in _SCALARS:
            continue
        if is_used_whole or name in names:
            yield Reached(item, names, steps_left, parent.is_aside)
        else:
            yield Reached(item, names, min(steps_left, _MAX_DEPTH_ASIDE), is_aside=True)


def _items_of(value: Any) -> Iterable[object]:
    """Return what a callable or a container holds. ``isinstance`` is avoided, since it makes a lazy proxy load."""
    kind = type(value)
    for container in (list, tuple, set, frozenset, deque):
        if issubclass(kind, container):
            return container.__iter__(value)
    if issubclass(kind, dict):
        return dict.values(value)

    if issubclass(kind, partial):
        return (value.func, *value.args, *value.keywords.values())
    if type(value) is MethodType:
        return (value.__self__, value.__func__)
    if type(value) is BuiltinFunctionType:
        return (value.__self__,)
    is_searched = type(value) is FunctionType and not _only_takes_next(value.__code__)
    return _variables_of(value) if is_searched else ()


def _only_takes_next(code: CodeType) -> bool:
    """Return whether code is like ``lambda: next(responses)``. It knows nothing to which it could send the item."""
    names = _names_of_code(code)
    return "next" in names and len(names) + len(code.co_freevars) + len(code.co_varnames) == 2


def _variables_of(function: FunctionType) -> Iterator[object]:
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # the variable has no value yet
            yield cell.cell_contents
    yield from function.__defaults__ or ()
    yield from (function.__kwdefaults__ or {}).values()
    yield from map(function.__globals__.get, _names_of_code(function.__code__))


def _attributes_of(value: object) -> dict[str, object]:
    attributes: dict[str, object] = {}
    with suppress(AttributeError, TypeError):
        attributes.update(object.__getattribute__(value, "__dict__"))
    kind: type = type(value)
    for slot in _slots_of(kind):
        with suppress(AttributeError):
            attributes[slot.__name__] = slot.__get__(value)
    return attributes


def _names_of_callable(value: object) -> Names:
    """Return the names that a callable's code uses, and that of the function which it decorates."""
    names: Names = frozenset()
    for _ in range(_MAX_DEPTH):
        if type(value) is partial:
            value = value.func
        elif type(value) is MethodType:
            value = value.__func__
        elif type(value) is property:
            value = value.fget
        elif type(value) is FunctionType:
            names |= _names_of_code(value.__code__)
            value = vars(value).get("__wrapped__")
        else:
            break
    return names


@lru_cache(_MAX_CACHED)
def _names_of_code(code: CodeType) -> Names:
    inner = (_names_of_code(constant) for constant in code.co_consts if isinstance(constant, CodeType))
    return frozenset(code.co_names).union(*inner)


@lru_cache(_MAX_CACHED)
def _names_in_methods(kind: type, names: Names) -> Names:
    """Return the names that the named methods of a class use, and the methods that those call."""
    found: set[str] = set()
    pending = set(names)
    while pending:
        name = pending.pop()
        for base in kind.__mro__:
            used = _names_of_callable(vars(base).get(name))
            pending |= used - found
            found |= used
    return frozenset(found)


@lru_cache(_MAX_CACHED)
def _slots_of(kind: type) -> tuple[MemberDescriptorType, ...]:
    members = (member for base in kind.__mro__ for member in vars(base).values())
    return tuple(member for member in members if type(member) is MemberDescriptorType)


@lru_cache(_MAX_CACHED)
def _has_own_attributes(kind: type) -> bool:
    module = str(kind.__module__)
    package = module.partition(".")[0]
    is_skipped = package in _SKIPPED_MODULES or module in _SKIPPED_MODULES or package == "builtins"
    return not is_skipped and not issubclass(kind, type | ModuleType | partial)
