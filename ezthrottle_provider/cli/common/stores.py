"""The options that select a job store, and the functions that open it."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from typing import TYPE_CHECKING, Any

import click

from ezthrottle_provider.config.outbound import OutboundConfig, load_outbound

from .config import find_config_file, load_app_config

if TYPE_CHECKING:
    from ezthrottle_provider.outbound.client import EZThrottle
    from ezthrottle_provider.outbound.stores.interface import Reader
    from ezthrottle_provider.server.keys import Keyring

Command = Callable[..., None]


def store_options(command: Command) -> Command:
    """Add the options ``--config`` and ``--store`` to a command."""
    config = click.option(
        "--config", "config_path", type=click.Path(), metavar="FILE", help="The config file with [outbound]."
    )
    store = click.option("--store", metavar="URL", help="The store: sqlite:///PATH, or the URL of a Redis.")
    return config(store(command))


def grace_option(command: Command) -> Command:
    text = "Time for requests in flight to finish after Ctrl-C or SIGTERM; default: 25. A second signal exits at once."
    return click.option("--grace", type=click.FloatRange(0, 3600), metavar="SECONDS", help=text)(command)


def outbound_config(config_path: str | None, **options: Any) -> OutboundConfig:
    """Load ``[outbound]``. Options that are not None override the config."""
    given = {key: value for key, value in options.items() if value is not None}
    return load_outbound(find_config_file(config_path), **given)


def open_store_reader(config_path: str | None, store: str | None) -> closing[Reader]:
    """Open the store for reading. This also works while an engine has it open."""
    from ezthrottle_provider.outbound.backends.open_store import open_reader

    return closing(open_reader(outbound_config(config_path, store=store)))


def open_client(
    config_path: str | None, store: str | None = None, *, idle: bool = False, grace: float | None = None
) -> EZThrottle:
    """Return a client for the store. An ``idle`` client can change jobs, but runs none."""
    from ezthrottle_provider.outbound.client import EZThrottle

    return EZThrottle(config=outbound_config(config_path, store=store, grace=grace), idle=idle)


def open_keyrings(config_path: str | None, store: str | None = None) -> list[Keyring]:
    """Return the API keys of the job store, and then their copy in ``redis_url``, if any, which gateways share."""
    from ezthrottle_provider.server.key_storage import key_storage_of
    from ezthrottle_provider.server.keys import Keyring

    config = outbound_config(config_path, store=store)
    keyrings = [Keyring(key_storage_of(config))]
    if not (store or config.in_redis) and (redis := load_app_config(config_path)[1]) is not None:
        shared = load_outbound({}, environ={}, store=redis.url, namespace=redis.config.namespace, plaintext=True)
        keyrings.append(Keyring(key_storage_of(shared)))
        keyrings[1].merge(keyrings[0].entries())
    return keyrings
