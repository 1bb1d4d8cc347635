"""What a provider does with ``notices``: it switches the queue, adopts a new plan, forgets a customer."""

from __future__ import annotations

import json
import logging
from contextlib import suppress
from dataclasses import asdict
from math import inf
from typing import TYPE_CHECKING, Final

from ezthrottle_provider.customers import Customer
from ezthrottle_provider.instrumentation import Hinted
from ezthrottle_provider.sharing.notices import FORGET, PLAN, SWITCH, NoticeFile, Notices, tag_of

if TYPE_CHECKING:
    from collections.abc import Callable

    from .changes import Changes
    from .provider import Provider

__all__ = ["Operating"]

_LOOKS_S: Final = 0.5
_REMINDS_S: Final = 60.0
_OFF: Final = "the queue is switched off: nobody waits or is refused. `ezthrottle on` switches it on again"

_log = logging.getLogger("ezthrottle_provider")


class Operating:
    """Of one provider. ``announce`` sends the notices to Redis at once, where there is one."""

    def __init__(self, provider: Provider, changes: Changes, *, own_redis: bool) -> None:
        self.notices = Notices(self._on_news)
        self.announce: Callable[[], None] = lambda: None
        self._provider = provider
        self._changes = changes
        self._file = NoticeFile(provider.config, own_redis=own_redis)
        self._look_at = self._remind_at = -inf

    def look(self, now: float) -> None:
        """Exchange notices with the other processes of this machine, unless that was just done."""
        if now >= self._look_at:
            self._look_at = now + _LOOKS_S
            with suppress(OSError):  # whoever has switched was told
                self._file.exchange(self.notices)
            self._remind(now)

    def switch(self, *, is_off: bool) -> bool:
        """Switch all processes; return whether all can hear of it now. Logs which of them cannot."""
        self.notices.merge(self._file.read())
        with suppress(ConnectionError):
            self.announce()  # a later switch than any that is known here may stand there
        self.notices.post(SWITCH, "off" if is_off else "on")
        is_heard = True
        try:
            self._file.exchange(self.notices)
        except OSError as error:
            _log.warning("the switch cannot be written to %s (%s): set state_dir", self._file.path, error.strerror)
            is_heard = self._provider.sync_thread is not None
        try:
            self.announce()
        except ConnectionError as error:
            _log.warning("%s: other machines are switched when it answers again", error)
            return False
        return is_heard

    def tell_plan(self, customer: Customer) -> None:
        """Have the terms of a customer count here, and with the next exchange in all processes that share."""
        self.notices.post(PLAN + customer.id, json.dumps(asdict(customer)))

    def _on_news(self, name: str, value: str) -> None:
        provider = self._provider
        if name == SWITCH and (value == "off") != provider.is_off:
            self._changes.switch(is_off=value == "off")
            self._remind_at = -inf
            self._remind(provider.gate.clock())
            if not provider.is_off:
                _log.warning("the queue is switched on again")
        elif name.startswith(PLAN):
            with suppress(TypeError, ValueError):  # of a newer version
                provider.directory.change(Customer(**json.loads(value)))
        elif name.startswith(FORGET):
            self._changes.forget(lambda account: FORGET + tag_of(account, provider.config) == name)

    def _remind(self, now: float) -> None:
        if self._provider.is_off and now >= self._remind_at:
            self._remind_at = now + _REMINDS_S
            self._provider.report(Hinted(at=now, id="W035", text=_OFF))
