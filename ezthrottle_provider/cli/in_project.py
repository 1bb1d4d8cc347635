"""``status``, ``off`` and ``on`` for ``manage.py`` and ``flask``, whose process has loaded the app itself."""

from __future__ import annotations

from ezthrottle_provider.config import InboundConfig
from ezthrottle_provider.inbound.provider import LIVE_PROVIDERS

from .common.config import SharedRedis
from .on_off import switch
from .status import print_local_status, print_status


def run(command: str, config: InboundConfig, shared: SharedRedis | None, *, as_json: bool = False) -> int:
    """Run a command, and return its exit code. Raises ``CommandError``."""
    # The command must not take its own process for the running app.
    idle = [provider for provider in LIVE_PROVIDERS if not provider.started and not provider.is_in_server]
    for provider in idle:
        provider.controls.close()

    if command == "status":
        return print_status(shared, as_json=as_json) if shared else print_local_status(config, as_json=as_json)
    try:
        switch(config, shared, is_off=command == "off")
    finally:
        # A test that calls the command expects its own provider to follow at once.
        for provider in LIVE_PROVIDERS:
            provider.controls.read_switch()
    return 0
