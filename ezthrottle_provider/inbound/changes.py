"""What is changed while an app runs: its config, the limits of one customer, who is paused, and the switch."""

from __future__ import annotations

import os
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from ezthrottle_provider.config import InboundConfig, load_and_warn
from ezthrottle_provider.config.kinds import did_you_mean
from ezthrottle_provider.errors import ConfigError, Problem
from ezthrottle_provider.instrumentation import ConfigReloaded, Hinted
from ezthrottle_provider.monitor.moments import display_name

from .pricing import account_of

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from ezthrottle_provider.config import CustomerEntry
    from ezthrottle_provider.sharing.operator_changes import OperatorChanges

    from .provider import Provider

__all__ = ["Changes"]

_COMPARED: Final = 1_000  # names, with one that is not known
_FIXED: Final = ("cost", "redis_url", "namespace", "usage_db", "secret", "state_dir")  # changed by a restart only


class Changes:
    """Of one provider, whose methods of the same names describe them. ``adopt`` makes a config hold.

    ``source`` is what the config was made of: a file or a mapping, the settings of a framework, and keywords.
    """

    def __init__(
        self,
        provider: Provider,
        source: tuple[Any, Mapping[str, Any] | None, Mapping[str, Any]],
        *,
        adopt: Callable[[InboundConfig], None],
    ) -> None:
        self.limits: Mapping[str, str] = {}  # of each customer, in words
        self.shared: OperatorChanges | None = None  # tells the processes that share
        self._provider = provider
        self._source = source
        self._adopt = adopt
        self._before: dict[str, CustomerEntry | None] = {}  # the entries of those in ``limits``, as configured

    @property
    def has_file(self) -> bool:
        """Whether the config comes from a file."""
        return isinstance(self._source[0] or os.environ.get("EZTHROTTLE_CONFIG"), str | os.PathLike)

    def load(self) -> InboundConfig:
        """Return the config as its source has it now, and report its warnings."""
        config, framework, options = self._source
        warnings: list[Problem] = []
        found = load_and_warn(config, warnings.append, framework=framework, **options)
        self._provider.naming.weigh(warnings, found)
        return found

    def update(self, changes: Mapping[str, Any]) -> None:
        self._replace(self._provider.config.updated(**changes))
        self._provider.monitor.note_change(f"the app has changed {', '.join(changes)}")

    def reload(self) -> None:
        try:
            self._replace(self.load())
        except ConfigError as error:
            self._reloaded(str(error), ok=False)
        else:
            self.limits, self._before = {}, {}
            self._provider.monitor.note_change("the config was read again")
            self._reloaded(str(self._source[0] or "environment"), ok=True)

    def pause(self, customer: str, *, paused: bool) -> None:
        account = customer if str(customer).startswith("tier:") else account_of(customer)
        if paused:
            self.check_known(account)
        if self.shared is not None:
            self.shared.pause(account, paused)
        before = self._provider.paused
        self.set_paused(before | {account} if paused else before - {account})

    def set_paused(self, accounts: frozenset[str]) -> None:
        """Let these customers be paused in this process, and no others."""
        provider = self._provider
        if accounts == provider.paused:
            return
        for account in sorted(accounts ^ provider.paused)[:_COMPARED]:
            what = "paused" if account in accounts else "resumed"
            provider.monitor.note_change(f"{display_name(account)} was {what}")
        provider.paused = accounts
        self._adopt(provider.config)
        if provider.enforce and not provider.is_off:
            provider.gate.refuse(accounts, "paused")

    def switch(self, *, is_off: bool) -> None:
        """Switch the queue of this process."""
        self._provider.is_off = is_off
        self._provider.monitor.note_change(f"the queue was switched {'off' if is_off else 'on'}")
        self._adopt(self._provider.config)

    def forget(self, is_meant: Callable[[str], bool]) -> None:
        """Forget what this process knows of the accounts that a function names."""
        self._provider.quotas.forget(is_meant)
        self._provider.directory.forget(is_meant)
        self.set_paused(frozenset(account for account in self._provider.paused if not is_meant(account)))

    def limit(self, customer: str, limits: Mapping[str, Any]) -> None:
        self.check_known(account_of(customer))
        customer = str(customer).removeprefix("id:")
        self._set_limits(customer, limits)
        if self.shared is not None:
            self.shared.limit(customer, limits)

    def adopt_limits(self, customer: str, limits: Mapping[str, Any]) -> None:
        """Take over what was changed in another process."""
        try:
            self._set_limits(customer, limits)
        except ConfigError as error:  # of a newer version, or this process has another config
            self._reloaded(str(error), ok=False)

    def check_known(self, account: str) -> None:
        """Warn of an account that this process has never seen: its name may be mistyped."""
        provider = self._provider
        if not provider.directory.knows(account):
            near = did_you_mean(account[3:], tuple(provider.directory.accounts)[-_COMPARED:])
            text = f"this process has seen no customer {account!r}{near}"
            provider.report(Hinted(at=provider.gate.clock(), id="W036", text=text))

    def _set_limits(self, customer: str, limits: Mapping[str, Any]) -> None:
        """Change the limits of a customer; without any, go back to those of the config."""
        now = self._provider.config
        before = self._before.get(customer, now.customers.get(customer))
        if limits:
            config = now.updated(customers={customer: limits})
        else:
            entries = {name: entry for name, entry in now.customers.items() if name != customer}
            config = replace(now, customers=entries if before is None else {**entries, customer: before})
        if config == now:
            return
        self._replace(config)
        words = ", ".join(f"{name} = {'none' if value is None else value}" for name, value in limits.items())
        self.limits = {name: text for name, text in {**self.limits, customer: words}.items() if text}
        self._before = {name: self._before.get(name, before) for name in self.limits}
        said = f"the limits of {display_name(customer)} were changed: {words or 'as in the config'}"
        self._provider.monitor.note_change(said)

    def _replace(self, config: InboundConfig) -> None:
        if fixed := [key for key in _FIXED if getattr(config, key) != getattr(self._provider.config, key)]:
            text = "cannot be changed while the app runs; restart the app"
            raise ConfigError([Problem("E023", ("inbound", key), "keyword", text) for key in fixed])
        self._adopt(config)

    def _reloaded(self, text: str, *, ok: bool) -> None:
        self._provider.report(ConfigReloaded(at=self._provider.gate.clock(), ok=ok, text=text))
