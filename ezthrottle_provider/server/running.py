"""Running the app until a signal comes. From then on its requests and the engine's calls have one time to end."""

from __future__ import annotations

import sys
from contextlib import suppress
from math import ceil
from typing import TYPE_CHECKING, Final

import uvicorn

if TYPE_CHECKING:
    from types import FrameType

    from ezthrottle_provider.outbound.hosts.embedded import Embedded

    from .refusals import App

__all__ = ["run"]

_NOT_STARTED: Final = 3  # uvicorn's exit code


def run(app: App, engine: Embedded, *, host: str, port: int) -> None:
    """Serve the app of an engine, and close that in the end."""

    class Server(uvicorn.Server):
        def handle_exit(self, sig: int, frame: FrameType | None) -> None:
            self.force_exit = self.should_exit
            engine.finish(0.0 if self.force_exit else None)
            super().handle_exit(sig, frame)

    grace_s = ceil(engine.settings.config.grace)
    server = Server(
        uvicorn.Config(app, host=host, port=port, lifespan="on", timeout_graceful_shutdown=grace_s, server_header=False)
    )
    try:
        with suppress(KeyboardInterrupt):
            server.run()
    finally:
        engine.close(0.0)
    if not server.started:
        sys.exit(_NOT_STARTED)
