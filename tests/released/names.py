"""The documented names: their signatures, methods, attributes and base classes.

Every name is looked up by import, as a program does it, so its definition may move to another module.
"""

import annotationlib
import ast
import dataclasses
import dis
import enum
import importlib
import inspect
from collections.abc import Iterable, Iterator, Mapping
from types import MappingProxyType
from typing import Any, Final, Generic, Protocol

__all__ = ["describe_class", "describe_names", "documented_names", "identifiers_in", "signature_of"]

ALL: Final = ("*",)
DOCUMENTED: Final[Mapping[str, tuple[str, ...]]] = MappingProxyType(
    {
        "ezthrottle_provider": ALL,
        "ezthrottle_provider.errors": ALL,
        "ezthrottle_provider.aiohttp": ALL,
        "ezthrottle_provider.botocore": ALL,
        "ezthrottle_provider.httpx": ALL,
        "ezthrottle_provider.requests": ALL,
        "ezthrottle_provider.instrumentation": ALL,
        "ezthrottle_provider.metrics": ("MetricsApp", "PrometheusHook"),
        "ezthrottle_provider.otel": ALL,
        "ezthrottle_provider.testing": ALL,
        "ezthrottle_provider.outbound.metrics": ALL,
        "starlette_ezthrottle": ALL,
        "starlette_ezthrottle.webhooks": ALL,
        "flask_ezthrottle": ALL,
        "flask_ezthrottle.webhooks": ALL,
        "gunicorn_ezthrottle": ("FairWorker",),
        "django_ezthrottle.apps": ALL,
        "django_ezthrottle.conf": ("provider",),
        "django_ezthrottle.decorators": ("exempt", "policy"),
        "django_ezthrottle.middleware": ("FairQueueMiddleware",),
        "django_ezthrottle.urls": ALL,
        "django_ezthrottle.webhooks": ALL,
    }
)
"""Names in the README, docs/, examples/ and public docstrings, by module. ``ALL``: everything in its ``__all__``."""

DOCUMENTED_MEMBERS: Final = MappingProxyType(
    {
        "FairQueueMiddleware": frozenset({"__call__", "async_capable", "sync_capable"}),
        "Provider": frozenset(
            {
                *("close", "config", "credit", "hooks", "limit", "page", "pause", "reload", "resume", "sharing"),
                *("change", "off", "on", "report", "reset_quotas", "snapshot", "update", "usage"),
            }
        ),
    }
)
"""The documented members of classes that have other public members for internal use."""

CREATED_BY_USERS: Final = frozenset({"Customer"})
"""Dataclasses that users create. The package alone creates the others, and may add fields to them."""

OURS: Final = ("ezthrottle_provider", "starlette_ezthrottle", "flask_ezthrottle", "django_ezthrottle")

_SPECIAL: Final = frozenset({"__aenter__", "__call__", "__enter__", "__iter__"})
_TRIVIAL: Final = (object, BaseException, Exception, Generic, Protocol)
_PLAIN: Final = (bool, int, float, str, bytes, type(None))
_MISSING: Final = object()


def documented_names() -> Iterator[str]:
    """Yield the import path of each documented name."""
    for module, names in DOCUMENTED.items():
        for name in importlib.import_module(module).__all__ if names is ALL else names:
            yield f"{module}.{name}"


def describe_names(paths: Iterable[str]) -> dict[str, Any]:
    """Describe the object at each import path. Paths that cannot be imported are left out."""
    found = {path: thing for path in paths if (thing := _look_up(path)) is not _MISSING}
    return {path: _describe(path, thing, found) for path, thing in sorted(found.items())}


def describe_class(cls: type) -> dict[str, Any]:
    """Describe a class: its constructor if users call it, its methods and its attributes."""
    own = [one for one in cls.__mro__ if _is_ours(one)]
    names = {
        name
        for one in own
        for name in (
            *vars(one),
            *annotationlib.get_annotations(one, format=annotationlib.Format.STRING),
            *_assigned(one),
        )
    }
    names &= DOCUMENTED_MEMBERS.get(cls.__name__, names)
    members = {
        name: inspect.getattr_static(cls, name, None)
        for name in sorted(names)
        if name in _SPECIAL or not name.startswith("_")
    }
    methods = {
        name: signature_of(
            member.__func__ if isinstance(member, staticmethod) else member, bound=inspect.isfunction(member)
        )
        for name, member in members.items()
        if inspect.isfunction(member) or isinstance(member, staticmethod)
    }
    constructor = any("__init__" in vars(one) for one in own) and _is_created_by_users(cls)
    return {
        **({"signature": signature_of(cls)} if constructor else {}),
        "methods": methods,
        "attributes": [
            name for name, member in members.items() if name not in methods and not isinstance(member, classmethod)
        ],
    }


def identifiers_in(source: str) -> Iterator[str]:
    """Yield the strings that code gives out as reasons or ids, and none that it only mentions or compares with."""
    for node in ast.walk(ast.parse(source)):
        match node:
            case (
                ast.Call(func=ast.Name("Failure"), args=[value, *_])
                | ast.keyword("reason" | "id", value)
                | ast.Return(value)
                | ast.AnnAssign(annotation=ast.Name("Final"), value=value)
            ):
                yield from _strings(value)


def _strings(value: ast.expr | None) -> list[str]:
    """Return the literal strings that an expression may evaluate to."""
    match value:
        case ast.Constant(str(text)):
            return [text]
        case ast.IfExp(body=body, orelse=other):
            return _strings(body) + _strings(other)
        case ast.BoolOp(values=values):
            return [text for one in values for text in _strings(one)]
    return []


def _look_up(path: str) -> Any:
    module, _, name = path.rpartition(".")
    try:
        return getattr(importlib.import_module(module), name, _MISSING)
    except ImportError:
        return _MISSING


def _describe(path: str, thing: Any, found: Mapping[str, Any]) -> dict[str, Any]:
    if not isinstance(thing, type):
        return {"signature": signature_of(thing)} if inspect.isroutine(thing) else {}
    # Compared by identity, as an `except` clause does: a second class of the same name would not be caught.
    bases = [name for name, other in found.items() if name != path and other in thing.__mro__]
    bases += [base.__name__ for base in thing.__mro__[1:] if not _is_ours(base) and base not in _TRIVIAL]
    return {"bases": sorted(bases), **describe_class(thing)}


def _is_ours(cls: type) -> bool:
    return cls.__module__.partition(".")[0] in OURS


def _is_created_by_users(cls: type) -> bool:
    internal = dataclasses.is_dataclass(cls) or cls.__name__.endswith("Error") or getattr(cls, "_is_protocol", False)
    return not internal or cls.__name__ in CREATED_BY_USERS


def _assigned(cls: type) -> Iterator[str]:
    """Yield the attributes that exist on objects only: dataclass fields, and assignments in the constructor."""
    if dataclasses.is_dataclass(cls):
        yield from (field.name for field in dataclasses.fields(cls))
    constructor = vars(cls).get("__init__")
    if inspect.isfunction(constructor):
        yield from (step.argval for step in dis.get_instructions(constructor) if step.opname == "STORE_ATTR")


def signature_of(function: Any, *, bound: bool = False) -> str:
    """Return a signature as Python writes it, without types: ``async (job_id, timeout=None)``.

    ``bound`` leaves out ``self``. A default that is not a plain value is shown as ``...``.
    """
    if isinstance(function, enum.EnumType):
        return "(value)"
    parameters = [
        parameter.replace(annotation=parameter.empty, default=_default(parameter.default))
        for parameter in inspect.signature(function).parameters.values()
    ]
    text = str(inspect.Signature(parameters[bound:]))
    return f"async {text}" if inspect.iscoroutinefunction(function) else text


def _default(value: Any) -> Any:
    items = value if isinstance(value, tuple) else (value,)
    if value is inspect.Parameter.empty or all(isinstance(item, _PLAIN) for item in items):
        return value
    return _Dots()


class _Dots:
    def __repr__(self) -> str:
        return "..."
