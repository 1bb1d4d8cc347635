"""Lets one process, the *speaker*, write the log's lines about an incident for all that share a Redis.

1. A process that has something to log sends it to Redis as *notes*. If there is no speaker, it becomes that.
2. The speaker (``speaker.py``) writes each thing once, with the figures of all processes.
3. A process keeps its notes until the speaker has dealt with them. If Redis fails or that takes too long, it logs them
   itself, as it does while it is alone or has no Redis. So a line may be repeated, but is not lost.
4. All of this happens in a thread, which runs only while there is something to tell.

Hooks and metrics get every event in the process that has it.
"""

from __future__ import annotations

import logging
import os
import threading
from collections import Counter, deque
from collections.abc import Callable, Mapping
from contextlib import closing, suppress
from math import inf
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from ezthrottle_provider.instrumentation import CapacityFound, Event, Hinted, LimitEnded, Refused
from ezthrottle_provider.internal.lifetimes import WeakOwner
from ezthrottle_provider.logs import RejectionLog, cause_of
from ezthrottle_provider.monitor.background import cooperative
from ezthrottle_provider.monitor.history import Monitor
from ezthrottle_provider.scheduling.callers import NO_KEY

from .cluster_status import read_detailed_statuses
from .connection.client import RedisClient
from .connection.key_names import KeyNames
from .connection.scripts import Script, read_lua
from .log_notes import Notes, Rejected, parse_notes
from .process_status import ProcessStatus, parse_statuses
from .speaker import Speaker

_LOG_NOTES: Final = Script("log_notes", read_lua("log_notes"))
_KEYS: Final = ("log:speaker", "log:notes", "log:told")

_STEP_S: Final = 1.0
# The time between two calls of any process but the speaker: while it has notes, and while it has only an incident.
_NOTES_EVERY_S: Final = 2.0
_INCIDENT_EVERY_S: Final = 5.0
# This is enough for a speaker's successor.
_MAX_DELAY_S: Final = 20.0
_RETRY_AFTER_S: Final = 10.0
_JOIN_TIMEOUT_S: Final = 1.0
# Between two calls. The process logs any more itself.
_MAX_EVENTS: Final = 20
_MAX_REJECTIONS: Final = 50

_log = logging.getLogger("ezthrottle_provider")

IncidentEvent = Hinted | CapacityFound | LimitEnded


class _Sent(NamedTuple):
    at: float
    position: float  # see ``lua/log_notes.lua``; infinite until the reply has come
    notes: Notes


class FleetLog:
    """Thread-safe, and no method but ``step`` and ``flush`` blocks.

    ``process`` returns this process's name while it is connected and has company, or else "". ``log`` and
    ``rejections`` are its own log. Without ``connect`` there is no thread, and the caller calls ``step``.
    """

    def __init__(
        self,
        names: KeyNames,
        monitor: Monitor,
        *,
        process: Callable[[], str],
        clock: Callable[[], float],
        log: Callable[[Event], None],
        rejections: RejectionLog,
        name_of: Callable[[str], str],
        connect: Callable[[], RedisClient] | None,
    ) -> None:
        self._names = names
        self._monitor = monitor
        self._process = process
        self._clock = clock
        self._log = log
        self._own_rejections = rejections
        self._name_of = name_of
        self._connect = connect
        self._reset()

    def _reset(self) -> None:
        """Start afresh. What a forked child has inherited is left to its parent."""
        self._pid = os.getpid()
        # The garbage collector may end a request, and so report, in the middle of a report.
        self._lock = threading.RLock()
        self._thread: threading.Thread | None = None
        self._owner = WeakOwner(self)
        self._events: list[IncidentEvent] = []
        self._rejections: Counter[Rejected] = Counter()
        self._has_incident = False
        self._sent: deque[_Sent] = deque()
        self._called_at = -inf
        self._failed_at = -inf
        self._speaks_as = ""  # this process's name while it is the speaker
        self._told = 0  # notes that it has dealt with since its last call
        self._is_leaving = False
        monitor = self._monitor
        self._speaker = Speaker(monitor.fleet_incidents(), monitor.commands, self._log, self._own_rejections)

    # -- for those who would log. Each method returns False if the caller has to do that itself.

    def take_event(self, event: IncidentEvent) -> bool:
        if not self._is_available():
            return False
        with self._lock:
            if len(self._events) >= _MAX_EVENTS or not self._start_locked():
                return False
            self._events.append(event)
        return True

    def take_rejection(self, event: Refused) -> bool:
        if not self._is_available():
            return False
        key = event.key if event.customer.startswith("ip:") and event.key != NO_KEY else ""
        row = Rejected(event.customer, key, event.enforced, cause_of(event))
        with self._lock:
            # A client may send another key each time.
            if row not in self._rejections and 2 * len(self._rejections) >= _MAX_REJECTIONS:
                row = replace(row, key="")
            has_room = row in self._rejections or len(self._rejections) < _MAX_REJECTIONS
            if not has_room or not self._start_locked():
                return False
            self._rejections[row] += 1
        return True

    def take_incident(self) -> bool:
        """Call this at each sample for as long as an incident lasts."""
        if not self._is_available():
            return False
        with self._lock:
            self._has_incident = self._start_locked()
            return self._has_incident

    def flush(self) -> None:
        """Log what may not have been told yet, and make way for another speaker. Waits up to a second for that."""
        if self._pid != os.getpid():
            return
        with self._lock:
            thread = self._thread
            self._is_leaving = thread is not None
        if thread is not None and thread is not threading.current_thread():
            self._owner.wake()
            thread.join(_JOIN_TIMEOUT_S)
        self._log_all_here(self._clock())
        self._speaker.flush()

    def _is_available(self) -> bool:
        if self._pid != os.getpid():
            self._reset()
        return bool(self._process()) and self._clock() - self._failed_at >= _RETRY_AFTER_S and not self._is_leaving

    # -- the thread

    def _start_locked(self) -> bool:
        """Return whether the thread runs."""
        if self._thread is None and self._connect is not None:
            # gevent may have replaced the locks since.
            self._owner = WeakOwner(self)
            thread = threading.Thread(
                target=self._run, args=(self._owner, self._connect), name="ezthrottle-log", daemon=True
            )
            # No thread starts at the system's limit or during shutdown.
            with suppress(RuntimeError):
                thread.start()
                self._thread = thread
        return self._thread is not None or self._connect is None

    @staticmethod
    def _run(owner: WeakOwner[FleetLog], connect: Callable[[], RedisClient]) -> None:
        with closing(connect()) as client:
            while owner.call(lambda log: log._step_in_thread(client)):
                owner.wait(_STEP_S)

    def _step_in_thread(self, client: RedisClient) -> bool:
        """Return whether the thread goes on."""
        # ``_start_locked`` holds the lock until its caller has stored what it has to tell.
        with self._lock:
            is_leaving = self._is_leaving
        with cooperative():
            self.step(client, is_leaving=is_leaving)
        with self._lock:
            if is_leaving or not self.is_busy():
                self._thread = None
                self._is_leaving = False
            return self._thread is not None

    # -- one step

    def is_busy(self) -> bool:
        """Whether ``step`` has to be called again."""
        now = self._clock()
        is_recent = now - self._called_at < _INCIDENT_EVERY_S
        has_work = self._has_notes or self._has_incident or self._sent or self._speaks_as
        return bool(has_work or is_recent or self._speaker.is_busy(now))

    @property
    def _has_notes(self) -> bool:
        return bool(self._events or self._rejections)

    def step(self, client: RedisClient, *, is_leaving: bool = False) -> None:
        """Do what is due. Call this once a second."""
        now = self._clock()
        process = self._speaks_as or self._process()
        try:
            if not process or now - self._failed_at < _RETRY_AFTER_S:
                self._log_all_here(now)
            elif is_leaving or self._is_call_due(now):
                self._call(now, client, process, is_leaving=is_leaving)
        except Exception as error:  # Redis's errors, a missing permission, and our own bugs: the lines must be written
            _log.debug("each process logs incidents by itself for a while: %s", type(error).__name__)
            self._failed_at = now
            self._speaks_as = ""
            self._told = 0
            self._log_all_here(now)

        with self._lock:
            overdue = [self._sent.popleft() for one in tuple(self._sent) if now - one.at >= _MAX_DELAY_S]
        for one in overdue:
            self._log_here(now, one.notes)
        if not self._speaks_as:
            self._speaker.wind_up(now, self._monitor.wall_time() - now)

    def _is_call_due(self, now: float) -> bool:
        if self._speaks_as:
            return True
        since_s = now - self._called_at
        if self._has_notes or self._sent:
            return since_s >= _NOTES_EVERY_S
        return self._has_incident and since_s >= _INCIDENT_EVERY_S

    def _call(self, now: float, client: RedisClient, process: str, *, is_leaving: bool) -> None:
        self._called_at = now
        # The notes of a process that leaves are logged by ``flush``, since it may be the last one.
        notes = Notes(process) if is_leaving else self._take_notes(process)
        is_empty = notes == Notes(process)
        has_lines = replace(notes, has_incident=False) != Notes(process)
        sent = _Sent(now, inf, notes)
        if has_lines:
            self._sent.append(sent)

        is_done = is_leaving or (bool(self._speaks_as) and is_empty and not self._speaker.is_busy(now))
        text = b"" if is_empty else msgspec.json.encode(notes)
        arguments: list[str | bytes] = [process, text, str(self._told), str(int(is_done))]
        [(position, told, is_speaker, texts)] = client.call([(_LOG_NOTES, [*map(self._names.key, _KEYS)], arguments)])
        self._speaks_as = process if is_speaker else ""
        self._told = 0
        if is_speaker:
            epoch_s = self._monitor.wall_time() - self._clock()
            self._speaker.tell(now, epoch_s, parse_notes(texts), lambda *, in_detail: self._read(client, in_detail))
            self._told = len(texts)

        with self._lock:
            rows = (one._replace(position=position or inf) if one is sent else one for one in self._sent)
            self._sent = deque(one for one in rows if one.position > told + self._told)

    def _read(self, client: RedisClient, in_detail: bool) -> Mapping[str, ProcessStatus]:
        if in_detail:
            _, statuses, _ = read_detailed_statuses(client, self._names)
            return statuses
        return {status.process: status for status in parse_statuses(client.read_statuses().rows)}

    def _take_notes(self, process: str) -> Notes:
        with self._lock:
            events, self._events = self._events, []
            rejections, self._rejections = self._rejections, Counter()
            has_incident, self._has_incident = self._has_incident, False
        return Notes(
            process,
            has_incident,
            warnings=[one for one in events if isinstance(one, Hinted)],
            limits_found=[one for one in events if isinstance(one, CapacityFound)],
            limits_ended=[one for one in events if isinstance(one, LimitEnded)],
            rejections=[replace(row, count=n, name=self._name_of(row.account)) for row, n in rejections.items()],
        )

    # -- without a speaker

    def _log_all_here(self, now: float) -> None:
        with self._lock:
            sent, self._sent = self._sent, deque()
        for notes in (*(one.notes for one in sent), self._take_notes("")):
            self._log_here(now, notes)

    def _log_here(self, now: float, notes: Notes) -> None:
        events: list[Event] = [*notes.warnings, *notes.limits_found, *notes.limits_ended]
        for event in events:
            self._log(event)
        for row in notes.rejections:
            self._own_rejections.add(now, row.account, Counter({row.cause: row.count}), enforced=row.enforced)
