"""Asks a running app whether it enforces its limits. Its config may be in code, where no command can read it."""

from __future__ import annotations

from collections.abc import Collection

from ezthrottle_provider.config import InboundConfig
from ezthrottle_provider.config.enforcement import NOTES, OFF_NOTE, Enforcement, enforcement_of
from ezthrottle_provider.sharing.control_follower import enforcements_at
from ezthrottle_provider.sharing.control_messages import ControlFile, ControlMessages
from ezthrottle_provider.sharing.control_store import ControlStore

from .changes import followed_files
from .config import SharedRedis
from .redis import ClusterReader, RedisReadError


def notes_about(enforcements: Collection[Enforcement], *, is_off: bool) -> list[str]:
    """Return a sentence for each reason why limits do not apply to all requests."""
    notes = [note for enforcement, note in NOTES.items() if enforcement in enforcements]
    return [OFF_NOTE, *notes] if is_off else notes


def local_notes(config: InboundConfig) -> list[str]:
    """Return ``notes_about`` the app that runs on this machine without Redis; none if there is no such app."""
    files = followed_files(config)
    if not files:
        return []

    messages = ControlMessages()
    messages.merge(ControlFile(config).read())
    enforcements = {enforcement for file in files for enforcement in enforcements_at(file)}
    return notes_about(enforcements, is_off=messages.is_off)


def notes_for_project(config: InboundConfig) -> list[str]:
    """Return ``notes_about`` an app, for a command that runs inside its project and so has its config."""
    if not config.redis_url and followed_files(config):
        return local_notes(config)
    return notes_about({enforcement_of(config)}, is_off=False)


def read_notes(config: InboundConfig, shared: SharedRedis | None) -> list[str]:
    """Return ``notes_about`` a running app, for a command that has just changed it."""
    if shared is None:
        return local_notes(config)

    try:
        with ClusterReader(shared) as redis:
            # The processes' statuses show a switch only a second later.
            store = ControlStore(redis.names)
            redis.run(lambda client, names: store.sync(client))
            overview = redis.read_status()
    except RedisReadError:
        return ["the app could not be asked whether it enforces its limits"]
    return notes_about(overview.enforcements, is_off=store.messages.is_off)
