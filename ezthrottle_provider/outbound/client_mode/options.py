"""The options of client mode: the keys of ``[outbound]``, as far as they concern calls that another client makes.

An engine refuses private addresses and ends each call after a while, since it calls for strangers. Another client
calls for its own program, so such a limit holds only where it was given to this client.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any, Final

from ezthrottle_provider.config import read_part
from ezthrottle_provider.config.outbound import OutboundConfig, load_outbound
from ezthrottle_provider.config.tables import MISSING
from ezthrottle_provider.outbound.settings import Settings

__all__ = ["NO_TIMEOUT_S", "read_settings"]

_log = logging.getLogger(__name__)

NO_TIMEOUT_S: Final = 3600.0
"""The ``timeout`` of a destination for which the client's own holds alone."""

_NO_LIMITS: Final[Mapping[str, Any]] = {
    "allow_hosts": (),
    "deny_hosts": (),
    "allow_private": True,
    "timeout": NO_TIMEOUT_S,
}
_OF_ENGINES: Final = frozenset(
    "store namespace region plaintext encryption_key old_encryption_key webhook_secret old_webhook_secret webhook_rps "
    "tell_destinations keep max_jobs max_bytes tiers grace pause_receivers_after on_receiver_paused".split()
)
_OF_ENGINES_AT_A_DESTINATION: Final = frozenset(("hedge", "routes", "headers", "allow_private"))


def read_settings(config: Any, options: Mapping[str, Any]) -> Settings:
    """Return the settings of one client. Raises ``ConfigError``."""
    found = load_outbound(config, **options)
    layers = read_part("outbound", OutboundConfig, config, None, os.environ, options)[-1]
    own = ("keyword", "mapping") if config is None else ("keyword", "mapping", "file")

    def given(*path: str) -> bool:
        return any(layer.source in own and layer.at(path) is not MISSING for layer in layers)

    for name in ("allow_hosts", "deny_hosts"):
        if getattr(found, name) and not given(name):
            _log.warning("%s is set for jobs; to have it hold for this HTTP client too, pass it to its transport", name)
    destinations = {
        name: entry if given("destinations", name, "timeout") else replace(entry, timeout=None)
        for name, entry in found.destinations.items()
    }
    limits = {name: value for name, value in _NO_LIMITS.items() if not given(name)}
    if idle := sorted(_idle(options)):
        _log.warning("%s: only an engine does this, so it has no effect on another HTTP client", ", ".join(idle))
    settings = Settings(replace(found, destinations=destinations, **limits))
    settings.check()
    return settings


def _idle(options: Mapping[str, Any]) -> Iterator[str]:
    """Yield the options that were given and do nothing here."""
    yield from _OF_ENGINES & options.keys()
    destinations = options.get("destinations")
    for name, entry in destinations.items() if isinstance(destinations, Mapping) else ():
        if isinstance(entry, Mapping):
            yield from (f"destinations.{name}.{key}" for key in _OF_ENGINES_AT_A_DESTINATION & entry.keys())
