"""One namespace of a Redis as a ``Book``. Its ``About`` is the hash ``usage:about``."""

import json
import secrets
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cached_property
from itertools import batched, groupby
from typing import Any, Final

from ezthrottle_provider.redis_client.client import RedisClient
from ezthrottle_provider.redis_client.key_names import KeyNames
from ezthrottle_provider.redis_client.scripts import Script, read_lua

from . import redis_report, redis_steps
from .about import About, Version
from .book import Book, StoredPeriod, Total, Usage
from .file_book import FileBook
from .file_report import USED_REDIS
from .plans import Plan
from .redis_migration import add_month_totals, import_outbox
from .redis_report import ABOUT, RedisUsage, digest_of, forgotten_since, month_key, months_in, usage_keys
from .steps import Entry, Pin, Step
from .usage import DECIMALS, MonthTotal, encode_terms, month_of, text_of

_ADVANCE: Final = Script("advance", read_lua("advance", __package__))
_IMPORT_SEGMENTS: Final = Script("import_segments", read_lua("import_segments", __package__))
_READ_COUNTS: Final = Script("read_counts", read_lua("read_counts", __package__))
_BATCH_SIZE: Final = 100
# The other keys of a counter, and the counters of rolling windows.
_NO_FIXED_WINDOW: Final = (" credit", " state", " previous", " overruns", " moving-window", " sliding-window-counter")


class RedisBook:
    """Implements ``Book``. Raises the errors of ``RedisClient.call``."""

    def __init__(self, client: RedisClient, names: KeyNames) -> None:
        self._client = client
        self._names = names
        self._about = names.key(ABOUT)
        self._since = 0.0  # as it was last read

    def of_namespace(self, namespace: str) -> RedisBook:
        return RedisBook(self._client, KeyNames(namespace))

    def about(self) -> About:
        about = redis_report.read_about(self._client, self._names)
        self._since = about.since
        return about

    def note(self, fields: Iterable[tuple[str, str]]) -> None:
        # What a file lacks because its app has used Redis is here.
        commands = [
            ("HSET", self._about, name, value) if value else ("HDEL", self._about, name)
            for name, value in fields
            if name != "gap " + USED_REDIS.name
        ]
        if commands:
            self._client.run(self._about, *commands)

    def advance(self, at_least: int = 0) -> About:
        now = time.time()
        since = self._since or RedisUsage(self._client, self._names).since() or now
        arguments = [str(at_least), repr(now), secrets.token_hex(12), repr(since)]
        [words] = self._client.call([(_ADVANCE, [self._about], arguments)])
        return redis_report.about_of(words)

    # -- reading -------------------------------------------------------------------------------------------------

    def version(self) -> Version:
        """Each step with usage leaves its number, which is higher than its process's last one."""
        about = self.about()
        keys = [month_key(self._names, month) for month in months_in(self._client, self._names)]
        numbers = (dict(redis_report.scan(self._client, key, "from:")).values() for key in keys)
        return Version(about.serial, sum(int(number) for of_month in numbers for number in of_month), 0, about.at)

    def is_empty(self) -> bool:
        return not months_in(self._client, self._names)

    def counts(self) -> Iterator[Total]:
        own = self.about().id
        counters = [name for name in self._quota_keys if not name.endswith((*_NO_FIXED_WINDOW, "/plan", " period"))]
        for name, ends, (used, credit, text) in self._read(one for one in counters if not one.startswith("by-key/")):
            account, _, label = name.rpartition("/")
            state = json.loads(text or "{}")
            total = int(used or 0) + state.get("fraction", 0) - int(credit or 0) - state.get("refunded_fraction", 0)
            parts = dict(state.get("from", {}))
            parts[own] = round(total - sum(parts.values()), DECIMALS)
            yield from (Total(one, account, label, "fixed-window", ends, part) for one, part in parts.items() if part)

        for bucket, _, words in self._read(one for one in counters if one.startswith("by-key/")):
            for label, value in batched(words, 2, strict=True):
                used, ends_ms = map(int, value.split())
                if ends_ms > 1000 * time.time():
                    yield Total("", bucket, label.decode(), "keyed", ends_ms / 1000, used)

    def periods(self) -> Iterator[StoredPeriod]:
        for name, ends, (period, _, _) in self._read(one for one in self._quota_keys if one.endswith(" period")):
            account, _, label = name.rpartition("/")
            yield StoredPeriod(account, label, period.decode(), ends)

    def plans(self) -> Iterator[tuple[str, Plan]]:
        accounts = (name.removesuffix("/plan") for name in self._quota_keys if name.endswith("/plan"))
        for part in batched(accounts, _BATCH_SIZE, strict=False):
            yield from redis_steps.read_plans(self._client, self._names, part).items()

    def usage(self) -> Iterator[Usage]:
        own = self.about().id
        usage = RedisUsage(self._client, self._names)
        for month in usage.months():
            customers, _ = usage.survey([month])
            for part in batched(customers, _BATCH_SIZE, strict=False):
                for customer, origin, segments in usage.parts(part, month):
                    yield Usage(origin or own, customer, segments)

    def month_totals(self) -> Iterator[tuple[str, MonthTotal]]:
        own = self.about().id
        return ((origin or own, total) for origin, total in RedisUsage(self._client, self._names).month_totals())

    @cached_property
    def _quota_keys(self) -> list[str]:
        prefix = self._names.key("quota:")
        return [key.removeprefix(prefix) for key in self._client.find_keys(prefix, redis_steps.pattern_of(prefix))]

    def _read(self, names: Iterable[str]) -> Iterator[tuple[str, float, Any]]:
        """Yield the end and the content of each of these keys that has not ended."""
        for part in batched(names, _BATCH_SIZE, strict=False):
            keys = [self._names.key(f"quota:{name}{end}") for name in part for end in ("", " credit", " state")]
            [found] = self._client.call([(_READ_COUNTS, [self._names.key(redis_steps.KEPT), *keys], [])])
            for name, (ends_ms, content) in zip(part, found, strict=True):
                if ends_ms > 1000 * time.time():
                    yield name, ends_ms / 1000, content

    # -- writing -------------------------------------------------------------------------------------------------

    def adapt(self, source: Book, name: str = "") -> float:
        return import_outbox(self._client, self._names, source, name) if isinstance(source, FileBook) else 0

    def add_counts(self, totals: Sequence[Total]) -> None:
        forgotten = self._forgotten(total.account for total in totals)
        by_origin: dict[str, list[Entry]] = {}
        for origin, account, label, kind, ends, used in totals:
            if account not in forgotten:
                entry = Entry(account, label, kind, 0, 0, ends, cost=used, spare=label if kind == "keyed" else "")
                by_origin.setdefault(origin, []).append(entry)
        for origin, entries in by_origin.items():
            self._apply(Step(entries, (), "import" if origin else "raise", origin))

    def add_periods(self, periods: Sequence[StoredPeriod]) -> None:
        forgotten = self._forgotten(period.account for period in periods)
        pins = [Pin(one.account, one.label, one.period, kept_until=one.ends) for one in periods]
        self._apply(Step([], (), "add", pins=[pin for pin in pins if pin.account not in forgotten]))

    def add_plans(self, plans: Mapping[str, Plan]) -> None:
        forgotten = self._forgotten(plans)
        if remembered := {account: plan for account, plan in plans.items() if account not in forgotten}:
            redis_steps.save_plans(self._client, self._names, remembered, time.time())

    def add_usage(self, usage: Sequence[Usage]) -> float:
        def place_of(one: Usage) -> tuple[str, str]:
            return month_of(one.segments[0].since), one.origin

        added = 0
        for (month, origin), group in groupby(sorted(usage, key=place_of), key=place_of):
            by_customer = {one.customer: one.segments for one in group}
            terms = dict(encode_terms(one.terms) for segments in by_customer.values() for one in segments)
            arguments = [month, origin, json.dumps(terms)]
            for customer, segments in by_customer.items():
                arguments += [customer, digest_of(customer), str(segments[0].since), text_of(segments)]
            added += self._client.call([(_IMPORT_SEGMENTS, usage_keys(self._names, month), arguments)])[0]
        return added

    def add_month_totals(self, totals: Sequence[tuple[str, MonthTotal]]) -> float:
        by_origin = groupby(sorted(totals), key=lambda pair: pair[0])
        return sum(
            add_month_totals(self._client, self._names, origin, [total for _, total in pairs])
            for origin, pairs in by_origin
        )

    def forget_losses(self) -> None:
        months = self._names.key("usage:months")
        for month in months_in(self._client, self._names):
            key = month_key(self._names, month)
            _, exists = self._client.run(key, ("HDEL", key, "lost", "old_workers"), ("EXISTS", key))
            if not exists:
                self._client.run(months, ("SREM", months, month))

    def erase(self) -> None:
        redis_steps.reset_counts(self._client, self._names)
        keys = [month_key(self._names, month) for month in months_in(self._client, self._names)]
        self._client.delete([*keys, self._names.key("usage:months")])

    def _forgotten(self, accounts: Iterable[str]) -> set[str]:
        return forgotten_since(self._client, self._names, set(accounts), 0.0)

    def _apply(self, step: Step) -> None:
        redis_steps.call_step(self._client, self._names, step, time.time())
