"""Opens an app's store as a whole, with what this machine remembers of the app."""

import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

from ezthrottle_provider.config import InboundConfig
from ezthrottle_provider.inbound.quotas.app_memory import memory_of
from ezthrottle_provider.inbound.quotas.ledger_file import file_of
from ezthrottle_provider.internal.private_files import make_folder
from ezthrottle_provider.ledger.book import Book
from ezthrottle_provider.ledger.errors import StoreError
from ezthrottle_provider.ledger.file_store import FileStore
from ezthrottle_provider.ledger.ledger import Ledger
from ezthrottle_provider.ledger.memory import Memory
from ezthrottle_provider.ledger.redis_book import RedisBook
from ezthrottle_provider.sharing.local_app import LocalApp

from .config import SharedRedis
from .local_app import find_usage_file
from .output import CommandError
from .redis import FleetReader


def memory_of_app(config: InboundConfig, shared: SharedRedis | None, file: Path | None) -> Memory:
    address = "" if shared is None else LocalApp(shared.config, redis=shared.client).redis_address
    return memory_of(config if shared is None else shared.config, file or file_of(config), redis=address)


def change_store[Result](
    config: InboundConfig, shared: SharedRedis | None, change: Callable[[Book, Memory], Result]
) -> Result:
    """Call a function with the app's store. A file is created if it is missing. Raises ``CommandError``."""
    file = find_usage_file(config) or file_of(config)
    memory = memory_of_app(config, shared, file)
    if shared is not None:
        with FleetReader(shared) as redis:
            return redis.run(lambda client, names: change(RedisBook(client, names), memory))

    if file is None:
        raise CommandError("no folder can be written: set usage_db")
    try:
        if not config.usage_db:
            make_folder(file.parent)
        with closing(Ledger(FileStore(file))) as ledger:
            ledger.flush()
            with ledger.store.book() as book:
                return change(book, memory)
    except (OSError, sqlite3.Error, StoreError) as error:
        raise CommandError(f"cannot change the usage file {file}: {error}") from None
