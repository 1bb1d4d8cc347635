"""The provider's config: every key of ``[inbound]`` as a typed value, and the functions that read it.

::

    load("ezthrottle.toml", max_wait=5)        the config, or a ConfigError with every error
    examine("ezthrottle.toml")                 also the warnings, and the place of each value
    config.updated(tiers={"pro": {"weight": 8}})

Precedence: keyword > framework settings > environment (``EZTHROTTLE_MAX_WAIT``, ``EZTHROTTLE_TIERS__PRO__WEIGHT``)
> file or mapping > default. Named tables (tiers, customers, pools) are merged key by key; lists are replaced whole.

Read ``__init__`` (the keys), then ``kinds`` and ``secrets`` (their values), ``checks`` (conflicts and warnings),
``sources`` and ``tables`` (how the values are collected and merged). ``outbound`` has the keys of ``[outbound]``.
"""

from __future__ import annotations

import importlib
import ipaddress
import os
import sys
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Annotated, Any, Final, Generic, Literal, TypeVar

from ezthrottle_provider.errors import ConfigError, Problem
from ezthrottle_provider.headers import FAMILIES

from . import kinds, secrets
from .checks import PROBLEMS, WITHOUT_EFFECT, conflicts, warnings_about
from .kinds import shown
from .secrets import Secret, redacted_url
from .sources import Part, read_layers
from .tables import KeyPath, Layer, Option, Table, build, options_of, origin, rooted

__all__ = [
    "PROBLEMS",
    "CustomerEntry",
    "Examination",
    "InboundConfig",
    "Pool",
    "Route",
    "Secret",
    "Setting",
    "Tier",
    "examine",
    "load",
    "load_and_warn",
    "redacted_url",
    "reference",
    "resolve_reference",
]

Function = Callable[..., Any]
Network = ipaddress.IPv4Network | ipaddress.IPv6Network | Literal["unix"]

_ROOT: Final[KeyPath] = ("inbound",)  # the path of the provider's config in a whole document

AnyConfig = TypeVar("AnyConfig", bound=Table)

# A larger value is a typing error: no process runs a million requests at once, and no client waits for a day.
_MOST: Final = 1_000_000
_HOUR_S: Final = 3600
_DAY_S: Final = 86_400

_above_zero = kinds.number(above=0, most=_MOST)
_count = kinds.number(above=0, most=_MOST, whole=True)
_identities = '"header:NAME", "bearer", "ip", "user" or "module:function"'
_costs = '"seconds", "requests", a unit such as "tokens", "module:function" or a function'

# The type of a key, and the kind that checks it.
Flag = Annotated[bool, kinds.boolean()]
Positive = Annotated[float, _above_zero]
PositiveOrNone = Annotated[float | None, kinds.optional(_above_zero)]
Share = Annotated[float, kinds.number(above=0, most=1)]
Price = Annotated[float, kinds.number(most=_MOST)]
WaitSeconds = Annotated[float, kinds.number(most=_HOUR_S)]
HoldSeconds = Annotated[float, kinds.number(most=_DAY_S)]
Count = Annotated[int, _count]
Slots = Annotated[int | str, kinds.slots(_count)]
SlotsOrNone = Annotated[int | str | None, kinds.optional(kinds.slots(_count))]
CountOrNone = Annotated[int | None, kinds.optional(_count)]
PriorityOrNone = Annotated[int | None, kinds.optional(kinds.number(most=9, whole=True))]
CountOrZero = Annotated[int, kinds.number(most=_MOST, whole=True)]
Name = Annotated[str, kinds.text("a name", r"\S(?:[^\x00-\x1f\x7f]{0,254}\S)?")]
Pattern = Annotated[str, kinds.path_pattern()]
Patterns = Annotated[tuple[str, ...], kinds.listing(kinds.path_pattern(), "path patterns")]
Methods = Annotated[tuple[str, ...], kinds.listing(kinds.token("a method", upper=True), "methods")]
Quota = Annotated[str | tuple[str, ...] | None, kinds.optional(kinds.quota())]
Statuses = Annotated[tuple[int, ...], kinds.listing(kinds.number(least=100, most=599, whole=True), "statuses")]
Overage = Annotated[Literal["reject", "allow"], kinds.choice("reject", "allow")]
Hold = Annotated[Literal["body", "first-byte", "none"], kinds.choice("body", "first-byte", "none")]
KeyHashes = Annotated[tuple[str, ...], kinds.listing(secrets.key_hash(), "key hashes")]
Identify = Annotated[str, kinds.selector("bearer", "ip", "user", header=True, expects=_identities)]
Resolve = Annotated[
    str | Function | None, kinds.optional(kinds.selector(function=True, expects='"module:function" or a function'))
]
Cost = Annotated[str | Function, kinds.selector("seconds", "requests", function=True, unit=True, expects=_costs)]
RedisUrl = Annotated[str | None, kinds.optional(secrets.redis_url())]
SecretOrNone = Annotated[Secret | None, kinds.optional(secrets.secret())]
Namespace = Annotated[str, kinds.text("1 to 64 letters, digits, dots, dashes or underscores", "[A-Za-z0-9._-]{1,64}")]
Families = Annotated[tuple[str, ...], kinds.listing(kinds.choice(*FAMILIES), "header families")]
Networks = Annotated[tuple[Network, ...], kinds.listing(kinds.network(), "networks")]
Header = Annotated[str, kinds.token("the name of exactly one header", lower=True)]
Enforce = Annotated[bool | tuple[str, ...], kinds.enforcement()]
Zone = Annotated[str, kinds.timezone()]
DayOrNone = Annotated[int | None, kinds.optional(kinds.number(least=1, most=31, whole=True))]
FilePath = Annotated[str, kinds.text("a path", r"[^\x00-\x1f\x7f]{0,1024}", path_like=True)]


@dataclass(frozen=True, slots=True, kw_only=True)
class Tier(Table):
    """The terms of each customer of a tier. Raises ``ConfigError`` when a value is wrong."""

    weight: Annotated[Positive, "Share of the slots, relative to the weights of other customers."] = 1.0
    rps: Annotated[PositiveOrNone, "Most requests per second, over all processes; absent: no limit."] = None
    max_concurrent: Annotated[CountOrNone, "Most requests at once, over all processes; absent: no limit."] = None
    shared_queue: Annotated[Flag, "All customers of the tier share one queue."] = False
    quota: Annotated[
        Quota, "Most requests, or units of their cost, of each customer per calendar period; absent: no limit."
    ] = None
    overage: Annotated[Overage, "Requests above the quota: refuse them, or allow and count them."] = "reject"
    overage_price: Annotated[Price, "Price of each request above the quota, for the usage report."] = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class CustomerEntry(Table):
    """A customer listed in the config; its own weight and limits replace its tier's. Raises ``ConfigError``."""

    tier: Annotated[Name, "The customer's tier."] = "default"
    key_hashes: Annotated[KeyHashes, "Hashes of its API keys, as `ezthrottle hash-key` prints them."] = ()
    weight: Annotated[PositiveOrNone, "Replaces the tier's weight."] = None
    rps: Annotated[PositiveOrNone, "Replaces the tier's rps."] = None
    max_concurrent: Annotated[CountOrNone, "Replaces the tier's max_concurrent."] = None
    quota: Annotated[Quota, "Replaces the tier's quota."] = None
    timezone: Annotated[Zone, "Replaces the time zone of quotas."] = ""
    billing_day: Annotated[DayOrNone, "Replaces the billing day."] = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Route(Table):
    """Settings for the requests of a path. Raises ``ConfigError`` when a value is wrong."""

    path: Annotated[Pattern, "Pattern of the path; * matches any text, slashes included, and {id} one segment."]
    methods: Annotated[Methods, "HTTP methods; empty: all."] = ()
    cost: Annotated[Positive, "Factor by which the cost of a request is multiplied."] = 1.0
    hold: Annotated[Hold, "When the slot is released: at the end of the body, at its first byte, or before it."] = (
        "body"
    )
    pool: Annotated[Name, "Pool that its slots come from."] = "default"
    priority: Annotated[PriorityOrNone, "0-9, higher first; orders the requests of one customer only."] = None
    exempt: Annotated[Flag, "Requests do not queue and are not charged."] = False
    quota: Annotated[Quota, "Most requests to these paths of each customer or address, beside its tier's quota."] = None
    quota_statuses: Annotated[Statuses, "The quota counts only responses with these statuses; empty: all."] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Pool(Table):
    """Slots reserved for some routes. Raises ``ConfigError`` when a value is wrong."""

    max_concurrent: Annotated[Slots, "Requests of its routes that run at once, in each process."]


Tiers = Annotated[Mapping[str, Tier], kinds.named(Tier, blank=Tier, always=("default", "unverified"))]
Customers = Annotated[Mapping[str, CustomerEntry], kinds.named(CustomerEntry, blank=CustomerEntry, longest=256)]
Routes = Annotated[tuple[Route, ...], kinds.rows(Route)]
Pools = Annotated[Mapping[str, Pool], kinds.named(Pool, blank=lambda: Pool(max_concurrent=1))]


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class InboundConfig(Table):
    """The whole config; what ``load`` returns. Times in seconds.

    ``tiers`` always holds ``"default"`` (verified customers without a tier) and ``"unverified"`` (unverified callers).
    Raises ``ConfigError`` with every error when a value is wrong or two values conflict.
    """

    identify: Annotated[Identify, "Where a request carries its API key."] = "header:x-api-key"
    trust_keys: Annotated[Flag, "A gateway in front has verified the keys: each key is a customer."] = False
    resolve: Annotated[Resolve, "Verifies a key: returns its Customer, or None. Sync or async."] = None
    max_concurrent: Annotated[SlotsOrNone, 'Slots: requests that run at once in each process; absent: "auto".'] = None
    threads: Annotated[CountOrNone, "Threads of the WSGI server; not needed for gunicorn and waitress."] = None
    max_concurrent_total: Annotated[CountOrZero, "Requests that run at once in all processes; 0: no limit."] = 0
    max_wait: Annotated[WaitSeconds, "Seconds that a request may wait for a slot."] = 10.0
    max_hold: Annotated[HoldSeconds, "Seconds that an upload may stand still before it is closed for others."] = 10.0
    max_queue: Annotated[Count, "Requests that may wait for each key."] = 1000
    max_queue_total: Annotated[Count, "Requests that may wait in each process."] = 10_000
    max_streams: Annotated[Count, "WebSockets and streams without a slot that each customer may have open."] = 100
    cost: Annotated[Cost, "Unit in which requests are charged."] = "seconds"
    unverified_share: Annotated[Share, "Largest share of all unverified callers while verified customers wait."] = 0.2
    exempt: Annotated[Patterns, "Paths that never queue, in addition to the defaults."] = ()
    exempt_defaults: Annotated[Flag, "false: health checks and metrics queue, unless `exempt` lists them."] = True
    redis_url: Annotated[RedisUrl, "Redis through which all processes act as one; absent: each is alone."] = None
    secret: Annotated[SecretOrNone, "Secret that keys are hashed with; required with redis_url."] = None
    namespace: Annotated[Namespace, "Separates several apps in one Redis."] = "default"
    headers: Annotated[Families, "Families of headers in responses."] = ("ezthrottle", "ratelimit")
    trusted_proxies: Annotated[Networks, "Proxies whose client header is believed."] = ()
    client_header: Annotated[Header, "Header in which trusted proxies pass the client's address."] = "x-forwarded-for"
    enforce: Annotated[Enforce, "false: only report decisions. Or for whom they hold: a share, paths, tiers."] = True
    enabled: Annotated[Flag, "false: no request queues."] = True
    usage_db: Annotated[FilePath, "SQLite file for usage and quota counts; empty: memory only."] = ""
    timezone: Annotated[Zone, "Time zone of the days, months and years of quotas; empty: UTC."] = ""
    billing_day: Annotated[DayOrNone, "Day on which the months of quotas begin; absent: the first."] = None
    state_dir: Annotated[FilePath, "Folder for the switch of `ezthrottle off`; empty: TMPDIR, else /var/tmp."] = ""
    tiers: Annotated[Tiers, "Terms by tier."] = field(default_factory=dict)
    customers: Annotated[Customers, "Customers that need no resolve function."] = field(default_factory=dict)
    routes: Annotated[Routes, "Settings for some paths; the first match counts."] = ()
    pools: Annotated[Pools, "Slots reserved for some routes."] = field(default_factory=dict)

    def _conflicts(self, faulty: frozenset[str]) -> Iterator[Problem]:
        return conflicts(self, faulty)

    def updated(self, **changes: object) -> InboundConfig:
        """A config with some keys changed, merged like keywords over this one; raises ``ConfigError``."""
        problems: list[Problem] = []
        layers = [Layer(changes, lambda path: "keyword", "keyword"), Layer(self, lambda path: "config", "mapping")]
        made = build(InboundConfig, layers, os.environ, problems)
        if made is None or problems:
            raise ConfigError(rooted(problems, _ROOT))
        return made

    def __repr__(self) -> str:
        shown_values = (f"{name}={_display(name, getattr(self, name))}" for name in options_of(InboundConfig))
        return f"InboundConfig({', '.join(shown_values)})"


def _display(key: str, value: object) -> str:
    """A value that is safe to show: without secrets and passwords, and with the number of tables in place of them."""
    if key in ("redis_url", "store") and isinstance(value, str):
        return shown(redacted_url(value) or value)
    if isinstance(value, Secret):
        return "***"
    if isinstance(value, Mapping):
        return f"<{len(value)}>"
    if isinstance(value, tuple):
        if value and isinstance(value[0], Route):
            return f"<{len(value)}>"
        return "[" + ", ".join(shown(str(item)) for item in value) + "]"
    if callable(value):
        return f"{getattr(value, '__module__', '')}:{getattr(value, '__qualname__', type(value).__qualname__)}"
    return shown(value)


@dataclass(frozen=True, slots=True)
class Setting:
    """One effective value: its key, the value (safe to show), its place, and the key's documentation."""

    key: str
    value: str
    place: str
    doc: str


@dataclass(frozen=True, slots=True)
class Examination(Generic[AnyConfig]):
    """The report of ``ezthrottle check``: the config or None, all errors and warnings, and the effective values."""

    config: AnyConfig | None
    problems: tuple[Problem, ...]
    warnings: tuple[Problem, ...]
    settings: tuple[Setting, ...]


Config = str | os.PathLike[str] | Mapping[str, Any] | Table | None


def load(
    config: Config = None,
    *,
    framework: Mapping[str, Any] | None = None,
    environ: Mapping[str, str] | None = None,
    **options: Any,
) -> InboundConfig:
    """The config from all sources; raises ``ConfigError`` with every error.

    ``config`` is the path of a TOML file, a mapping with the same keys, or a config; without it ``EZTHROTTLE_CONFIG``
    names the file. ``framework`` holds a framework's settings under our names. References to functions are not
    imported here, see ``resolve_reference``.
    """
    return load_and_warn(config, lambda warning: None, framework=framework, environ=environ, **options)


def load_and_warn(
    config: Config,
    warn: Callable[[Problem], None],
    *,
    framework: Mapping[str, Any] | None = None,
    environ: Mapping[str, str] | None = None,
    **options: Any,
) -> InboundConfig:
    """Do what ``load`` does, and call ``warn`` with a warning for each setting that has no effect."""
    made, problems, warnings, layers = read_part("inbound", InboundConfig, config, framework, environ, options)
    if made is None:
        raise ConfigError(problems)
    for warning in (*warnings, *warnings_about(made, layers)):
        if warning.id in WITHOUT_EFFECT:
            warn(warning)
    return made


def examine(
    config: Config = None,
    *,
    framework: Mapping[str, Any] | None = None,
    environ: Mapping[str, str] | None = None,
    **options: Any,
) -> Examination[InboundConfig]:
    """Check a config without running it. Takes the arguments of ``load`` and raises nothing."""
    made, problems, warnings, layers = read_part("inbound", InboundConfig, config, framework, environ, options)
    if made is None:
        return Examination(None, tuple(problems), tuple(warnings), ())
    warnings.extend(warnings_about(made, layers))
    return Examination(made, (), tuple(warnings), tuple(settings_of(made, layers, "inbound")))


def read_part(
    part: Part,
    table: type[AnyConfig],
    config: object,
    framework: Mapping[str, Any] | None,
    environ: Mapping[str, str] | None,
    options: Mapping[str, Any],
) -> tuple[AnyConfig | None, list[Problem], list[Problem], list[Layer]]:
    """One part of a config, or None; its errors, the warnings about its sources, and the sources."""
    environ = os.environ if environ is None else environ
    problems: list[Problem] = []
    warnings: list[Problem] = []
    layers = read_layers(
        part,
        config,
        framework={} if framework is None else framework,
        environ=environ,
        keywords=options,
        options=options_of(table),
        problems=problems,
        warnings=warnings,
    )
    found: list[Problem] = []
    made = build(table, layers, environ, found)
    problems.extend(rooted(found, (part,)))
    return (None if problems else made), problems, warnings, layers


def settings_of(table: Table, layers: list[Layer], part: Part, path: KeyPath = ()) -> Iterator[Setting]:
    """Every value of a config that can be shown, with its place."""
    for name, spec in options_of(type(table)).items():
        value, where = getattr(table, name), (*path, name)
        if spec.kind.table is None:
            key = Problem("", (part, *where), "", "").key
            yield Setting(key, _display(name, value), origin(layers, where), spec.doc)
        else:
            for step, entry in enumerate(value) if spec.kind.rows else value.items():
                yield from settings_of(entry, layers, part, (*where, step))


def reference(table: type[Table] = InboundConfig) -> Iterator[tuple[str, Option]]:
    """Every key of a config (``"tiers.NAME.weight"``) with its ``Option``, for documentation."""
    for name, spec in options_of(table).items():
        if spec.kind.table is None:
            yield name, spec
        else:
            step = "[]" if spec.kind.rows else ".NAME"
            yield from ((f"{name}{step}.{inner}", found) for inner, found in options_of(spec.kind.table).items())


def resolve_reference(text: str, *, key: str = "", place: str = "keyword") -> Function:
    """The callable that ``module:function`` names; imports the module.

    Messages name the ``key`` (such as ``"resolve"``) and the ``place`` of the reference. Raises ``ConfigError`` when it
    is malformed, cannot be imported or cannot be called.
    """

    def failure(id: str, message: str) -> ConfigError:
        return ConfigError([Problem(id, (*_ROOT, key) if key else (), place, message)])

    module, _, names = text.partition(":")
    if not module or not names:
        raise failure("E019", f'must be "module:function", got {shown(text)}')
    try:
        found: Any = importlib.import_module(module)
        for name in names.split("."):
            found = getattr(found, name)
    except Exception as error:  # importing runs the operator's code, which may raise anything
        raise failure("E020", _import_failure(error, text, key)) from error
    if not callable(found):
        raise failure("E020", f"{shown(text)} is not a function, but {kinds.sort_of(found)}")
    function: Function = found
    return function


def _import_failure(error: Exception, text: str, key: str) -> str:
    module, _, names = text.partition(":")
    if isinstance(error, ModuleNotFoundError) and error.name and f"{module}.".startswith(f"{error.name}."):
        meant = kinds.header_meant(text) if key == "identify" else ""
        hint = meant or "; check its name, and that Python can import it (PYTHONPATH)"
        return f"there is no module {shown(error.name)}{hint}"
    if isinstance(error, AttributeError) and error.obj is not None and error.obj is sys.modules.get(module):
        return f"the module {shown(module)} has no {shown(names)}{kinds.did_you_mean(names, dir(error.obj))}"
    reason = " ".join(f"{type(error).__name__}: {error}".split())[:200]
    return f"importing {shown(text)} failed: {reason}"
