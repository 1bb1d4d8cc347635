"""The config keys, with their defaults, accepted values and environment variables, and the ids of errors."""

import inspect
from collections.abc import Iterator
from typing import Any, Final

from tests.released.names import identifiers_in

__all__ = ["describe_config", "describe_problems"]

# What a key accepts of these tells its kind, however the documentation words it.
WORDS: Final = (
    *("pro", "X-API-Key", "bearer", "ip", "user", "seconds", "requests", "body", "first-byte", "none", "reject"),
    *("allow", "key"),
)
OTHER_TEXTS: Final = (
    *("header:x-api-key", "myapp.auth:customer", "/v1/stream/*", "1000000/month", "a secret text"),
    *("redis://redis:6379/0", "unix:///run/redis.sock", "sqlite:///ezthrottle.db", "https://eu.api.example.com"),
)
OTHER_VALUES: Final = (
    *(True, 0, 1, 2.5, 5_000_000, 0.1, ""),
    *(["/export*"], ["GET"], ["10.0.0.0/8"], ["api.example.com"], ["sha256$" + "0" * 64]),
    ["ezthrottle", "ratelimit", "x-ratelimit", "aqueduct"],
)
VARIABLE_VALUES: Final = ("7", "false", "true", "Text", "user", "aqueduct", "redis://redis")
"""For each key at least one of these differs from its default, or is invalid."""


def describe_config() -> dict[str, Any]:
    """Describe every key of ``[inbound]`` and ``[outbound]``."""
    from ezthrottle_provider.config import InboundConfig
    from ezthrottle_provider.config.outbound import OutboundConfig

    return {**dict(_keys(InboundConfig, "inbound.")), **dict(_keys(OutboundConfig, "outbound."))}


def describe_problems() -> dict[str, Any]:
    """List the ids of config problems and of Django's system checks."""
    import django_ezthrottle.checks
    from ezthrottle_provider.config import PROBLEMS

    checks = sorted(identifiers_in(inspect.getsource(django_ezthrottle.checks)))
    return {id: {} for id in (*PROBLEMS, *(id for id in checks if id.startswith("ezthrottle.")))}


def _keys(table: Any, prefix: str) -> Iterator[tuple[str, Any]]:
    from ezthrottle_provider.config import reference

    for name, option in reference(table):
        key = prefix + name
        if option.kind.table is not None:
            yield from _keys(option.kind.table, f"{key}[].")
            continue
        described: dict[str, Any] = {"accepts": _accepted(option.kind)}
        described |= {"required": True} if option.required else {"default": option.default}
        if "[]" not in key:  # variables reach no key inside a list
            described["variable"] = _variable(key)
        yield key, described


def _accepted(kind: Any) -> list[Any]:
    accepted: list[Any] = [value for value in OTHER_VALUES if _accepts(kind, value)]
    for group, values in (("any word", WORDS), ("any other text", OTHER_TEXTS)):
        found = [value for value in values if _accepts(kind, value)]
        accepted += [group] if len(found) == len(values) else found
    return accepted


def _accepts(kind: Any, value: Any) -> bool:
    problems: list[str] = []
    kind.check(value, lambda id, message, *steps: problems.append(id))
    return not problems


def _variable(key: str) -> str | None:
    """Return the environment variable of a key, or None if setting it has no effect."""
    from ezthrottle_provider import ConfigError
    from ezthrottle_provider.config import load
    from ezthrottle_provider.config.outbound import load_outbound

    table, _, inner = key.partition(".")
    read, prefix = (load, "EZTHROTTLE_") if table == "inbound" else (load_outbound, "EZTHROTTLE_OUTBOUND_")
    name = prefix + inner.upper().replace(".", "__")
    default = read(environ={})
    for value in VARIABLE_VALUES:
        try:
            if read(environ={name: value}) != default:
                return name
        except ConfigError:
            return name
    return None
