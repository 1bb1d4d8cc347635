"""``ezthrottle usage import``, ``accept`` and ``reset``: what an operator does with the store as a whole."""

import sqlite3
from dataclasses import replace
from pathlib import Path

import click

from ezthrottle_provider.internal.escaping import escape_controls
from ezthrottle_provider.ledger.book import Book
from ezthrottle_provider.ledger.file_book import open_book
from ezthrottle_provider.ledger.importing import add_store
from ezthrottle_provider.ledger.memory import Memory
from ezthrottle_provider.ledger.moves import accept_gaps, start_afresh

from .common.books import change_store
from .common.config import load_app_config
from .common.output import CommandError, Output, pluralize
from .common.redis import FleetReader, redis_options


@click.command("import", short_help="Add another store to the app's.")
@click.argument("file", required=False, type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.option("--from-namespace", metavar="NAME", help="Add this namespace of the app's Redis, instead of a file.")
@click.option("--name", default="", help="The name that a copy of this file was imported by, if any.")
@redis_options
def import_store(*, file: Path | None, from_namespace: str | None, name: str, **app: str | None) -> None:
    """Add the usage and the quota counts in FILE to the app's store.

    Workers do this for the stores that their machine remembers. Use it for any other. A second import of the file, or
    of a copy, adds only what is new.

    \b
    Examples:
      ezthrottle usage import web-1.db
      ezthrottle usage import --from-namespace default
    """
    if (file is None) == (from_namespace is None):
        raise click.UsageError("pass either FILE or --from-namespace")
    config, shared = load_app_config(app["config_path"], app["redis_url"], app["namespace"])
    if from_namespace is not None and shared is None:
        raise CommandError("--from-namespace needs the app's Redis: set redis_url")

    def add(book: Book, memory: Memory) -> int:
        # The file stays as it is if the store cannot be reached.
        book.about()
        if file is None:
            source = book.of_namespace(from_namespace or "")
            if source.is_empty():
                raise CommandError(f"the namespace {from_namespace} has no usage")
            source.advance()
            return add_store(book, source)
        try:
            with open_book(file, writes=True) as source:
                return add_store(book, source, name)
        except (sqlite3.Error, OSError) as error:
            raise CommandError(f"{file} must be a usage file of ezthrottle that can be written: {error}") from None

    Output().line(f"{file or from_namespace}: {pluralize(change_store(config, shared, add), 'request')} added")


@click.command("accept", short_help="Move on from usage that is missing.")
@click.option("--db", type=click.Path(exists=True), metavar="PATH", help="This usage file, instead of the app's store.")
@redis_options
def accept(*, db: str | None, **app: str | None) -> None:
    """Accept all that the report says is missing, so that it exits with 0 again. A later loss is reported anew.

    The app's earlier stores that can still be read are added first. Nothing is deleted.

    \b
    Examples:
      ezthrottle usage accept
    """
    config, shared = load_app_config(app["config_path"], app["redis_url"], app["namespace"])
    if db:
        gaps = change_store(
            replace(config, usage_db=db), None, lambda book, memory: accept_gaps(book, Memory(memory.present))
        )
    else:
        gaps = change_store(config, shared, accept_gaps)

    for gap in gaps:
        Output().line(escape_controls(f"accepted: {gap.reason}"))
    Output().line("the report counts as complete again")


@click.command("reset", short_help="Delete all usage and all counts, to start afresh.")
@click.option("--yes", is_flag=True, help="Do not ask.")
@redis_options
def reset(*, yes: bool, **app: str | None) -> None:
    """Delete the usage and the quota counts of all customers. This cannot be undone.

    The app's earlier stores stay as they are, and are not added again. With Redis, stop the app first.

    \b
    Examples:
      ezthrottle usage reset
    """
    config, shared = load_app_config(app["config_path"], app["redis_url"], app["namespace"])
    if shared is not None:
        with FleetReader(shared) as redis:
            if redis.run(lambda client, names: client.read_statuses().rows):
                raise CommandError("workers are running, and would bring their last counts back: stop the app first")

    def erase(book: Book, memory: Memory) -> str:
        if not yes:
            click.confirm(f"Delete all usage and all counts in {memory.present.place}?", abort=True)
        start_afresh(book, memory)
        return memory.present.place

    Output().line(escape_controls(f"{change_store(config, shared, erase)} starts afresh"))
