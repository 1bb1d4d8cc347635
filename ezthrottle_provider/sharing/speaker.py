"""Writes the log's lines about incidents for all processes (``fleet_log.py``). The time is passed in.

Detailed statuses cost every process as much as an open dashboard does. So the speaker asks for them only when it is
about to write something, or when the alarms in the brief ones have changed.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from math import inf
from typing import Final, Protocol

from ezthrottle_provider.instrumentation import CapacityFound, Event, Hinted, LimitEnded
from ezthrottle_provider.logs import RejectionLog
from ezthrottle_provider.monitor.app_pools import describe_app_pool
from ezthrottle_provider.monitor.commands import Commands
from ezthrottle_provider.monitor.culprits import culprit_of
from ezthrottle_provider.monitor.incidents import OF_ONE_PROCESS, PAST, FleetIncidents
from ezthrottle_provider.monitor.samples import Finding
from ezthrottle_provider.monitor.story import Story

from .cluster_status import found_limit, story_of, with_all_owners
from .known_owners import accounts_behind, known_owners, with_customers
from .log_notes import Notes
from .process_status import ProcessStatus

_REPEAT_AFTER_S: Final = 60.0
_MAX_SUBJECTS: Final = 100  # in that time
_MAX_NAMES: Final = 2_000
# A process with an incident says so again within this time.
_INCIDENT_LASTS_S: Final = 8.0
# What follows this in a warning differs between the processes.
_DETAILS: Final = re.compile(r" \(\d|\. |, and other customers ")
_UNKNOWN: Final = (Finding("unknown", "calm", "the statuses of the processes cannot be read"),)

_Alarms = frozenset[tuple[str, str, str]]


class ReadStatuses(Protocol):
    def __call__(self, *, in_detail: bool) -> Mapping[str, ProcessStatus]:
        """Return the statuses by process. They may be brief, unless ``in_detail``."""


class _Look:
    """The detailed statuses of one moment, which are read when they are first needed."""

    def __init__(self, read: ReadStatuses) -> None:
        self._read = read

    @cached_property
    def statuses(self) -> Mapping[str, ProcessStatus]:
        return self._read(in_detail=True)

    @cached_property
    def owners(self) -> dict[str, str]:
        return known_owners(self.statuses.values())

    @cached_property
    def story(self) -> Story:
        return story_of(with_all_owners(self.statuses).values())

    def accounts_in(self, process: str) -> dict[str, str]:
        status = self.statuses.get(process)
        return {} if status is None else accounts_behind(status, self.owners)


class Speaker:
    """``log`` writes an event to the log, and ``own_rejections`` has the settings for the lines about rejections."""

    def __init__(
        self, incidents: FleetIncidents, commands: Commands, log: Callable[[Event], None], own_rejections: RejectionLog
    ) -> None:
        self._incidents = incidents
        self._commands = commands
        self._log = log
        self._own_rejections = own_rejections
        self._names: dict[str, str] = {}  # by account, the newest last
        self._rejections = RejectionLog(name_of=lambda account: self._names.get(account, ""))
        self._rejections.pause_command = commands.pause
        self._rejections.is_culprit = lambda account: account in map(culprit_of, self._findings)
        self._told_at: dict[tuple[str, str], float] = {}  # by the id of a warning, and what it is about
        self._limits: dict[str, LimitEnded] = {}  # by pool, those that other processes may still apply
        self._incident_at = -inf  # when a process last had one
        self._findings: Sequence[Finding] = ()
        self._alarms: _Alarms = frozenset()  # from which they were derived
        self._owners: Mapping[str, str] = {}
        self._looked_at = -inf

    def is_busy(self, now: float) -> bool:
        """Whether it has more to write, or must remember what it has written."""
        remembers = any(now - at < _REPEAT_AFTER_S for at in self._told_at.values())
        return self._follows_incident(now) or self._rejections.has_counts or bool(self._limits) or remembers

    def tell(self, now: float, epoch_s: float, notes: Sequence[Notes], read: ReadStatuses) -> None:
        """Write what is due. ``now + epoch_s`` is Unix time. Raises the errors of ``read``."""
        look = _Look(read)
        if any(one.has_incident for one in notes):
            self._incident_at = now
        if self._follows_incident(now):
            self._update_findings(now, read, look)
            self._incidents.follow(self._findings, now, epoch_s)

        self._told_at = {subject: at for subject, at in self._told_at.items() if now - at < _REPEAT_AFTER_S}
        for one in notes:
            for warning in one.warnings:
                self._warn(now, one.process, warning, look)
            for found in one.limits_found:
                self._tell_limit(now, one.process, found, look)
            self._limits.update({ended.pool: ended for ended in one.limits_ended[:_MAX_SUBJECTS]})
        self._tell_ended_limits(now, read)
        self._count_rejections(now, notes, look)

    def wind_up(self, now: float, epoch_s: float) -> None:
        """Finish what has been begun. Call this in place of ``tell`` while this process does not speak for all."""
        self._incidents.follow(_UNKNOWN, now, epoch_s)
        self._findings = ()
        self._alarms = frozenset()
        self._rejections.on_tick(now)
        while self._limits:
            self._log(replace(self._limits.popitem()[1], at=now))

    def flush(self) -> None:
        """Write the totals of the rejections."""
        self._rejections.flush()

    # -- incidents

    def _follows_incident(self, now: float) -> bool:
        return now - self._incident_at < _INCIDENT_LASTS_S or self._incidents.has_open

    def _update_findings(self, now: float, read: ReadStatuses, look: _Look) -> None:
        # The status of a sleeping process may be a minute old.
        statuses = [one for one in read(in_detail=False).values() if not one.is_asleep]
        alarms = _alarms_in(statuses)
        is_stale = alarms != self._alarms or now - self._looked_at >= _REPEAT_AFTER_S
        if not alarms:
            self._findings = story_of(statuses).findings()
        elif is_stale or self._incidents.has_untold:
            self._findings = look.story.findings()
            self._owners, self._looked_at = look.owners, now
        self._alarms = alarms

    # -- warnings

    def _is_new(self, now: float, subject: tuple[str, str]) -> bool:
        if subject in self._told_at or len(self._told_at) >= _MAX_SUBJECTS:
            return False
        self._told_at[subject] = now
        return True

    def _warn(self, now: float, process: str, warning: Hinted, look: _Look) -> None:
        if _subject_of(warning) in self._told_at:
            return

        accounts = look.accounts_in(process)
        story = look.story
        text = with_customers(warning.text, accounts, story.name_of)
        subject = _subject_of(replace(warning, text=text))
        if not self._is_new(now, subject):
            return

        # A line about an address has no command, because that would also stop other customers.
        named = [one for one in accounts.values() if text.startswith(f"{story.label(one)} ")]
        if warning.id == "W049" and named and "ezthrottle pause " not in text:
            text = f"{text}. {self._commands.advice_if_others_suffer(named[0])}"
        for pool in story.app_pools:
            if warning.id == "W056" and pool.waiting and subject[1].endswith(f" for {pool.name}"):
                text = describe_app_pool(pool, story.name_of)
        self._log(Hinted(at=now, id=warning.id, text=story.with_figures(text)))

    def _tell_limit(self, now: float, process: str, found: CapacityFound, look: _Look) -> None:
        self._limits.pop(found.pool, None)
        if self._is_new(now, ("limit found", found.pool)):
            accounts = look.accounts_in(process)
            customers = tuple(dict.fromkeys(accounts.get(one, one) for one in found.customers))
            slots = max(found.slots, found_limit(look.statuses.values(), found.pool))
            self._log(replace(found, at=now, slots=slots, customers=customers))

    def _tell_ended_limits(self, now: float, read: ReadStatuses) -> None:
        """A limit has ended when no process applies it."""
        statuses = [one for one in read(in_detail=False).values() if not one.is_asleep] if self._limits else []
        for pool in [pool for pool in self._limits if not found_limit(statuses, pool)]:
            ended = self._limits.pop(pool)
            if self._is_new(now, ("limit ended", pool)):
                self._log(replace(ended, at=now))

    # -- rejections

    def _count_rejections(self, now: float, notes: Iterable[Notes], look: _Look) -> None:
        rows = [row for one in notes for row in one.rejections]
        has_unknown_key = any(row.key and row.key not in self._owners for row in rows)
        if has_unknown_key and now - self._looked_at >= _REPEAT_AFTER_S:
            self._owners, self._looked_at = look.owners, now

        counts: dict[tuple[str, bool], Counter[tuple[str, str, str]]] = {}
        for row in filter(lambda row: row.count, rows):
            account = self._owners.get(row.key, row.account)
            counts.setdefault((account, row.enforced), Counter())[row.cause] += row.count
            if row.name:
                self._remember_name(row.account, row.name)

        self._rejections.threads = self._own_rejections.threads
        self._rejections.on_tick(now)
        for (account, enforced), causes in counts.items():
            self._rejections.add(now, account, causes, enforced=enforced)

    def _remember_name(self, account: str, name: str) -> None:
        self._names.pop(account, None)
        self._names[account] = name
        if len(self._names) > _MAX_NAMES:
            del self._names[next(iter(self._names))]


def _subject_of(warning: Hinted) -> tuple[str, str]:
    """Return its id, and the part of its text that says whom and which route or pool it is about."""
    return warning.id, _DETAILS.split(warning.text, maxsplit=1)[0]


def _alarms_in(statuses: Iterable[ProcessStatus]) -> _Alarms:
    """Return the findings that need the figures of all processes: alarms, and those that may name the wrong one."""
    findings = (one for status in statuses for one in status.findings)
    return frozenset(
        (one.kind, one.level, one.customer)
        for one in findings
        if one.kind not in OF_ONE_PROCESS and not one.text.startswith(PAST)
        if one.level == "alarm" or one.kind in ("occupied", "flood", "stuck") or "ip:" in one.text
    )
