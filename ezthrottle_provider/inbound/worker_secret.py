"""The secret with which the workers of a server hash keys, if the config has none."""

from __future__ import annotations

from contextlib import suppress

from ezthrottle_provider.config import InboundConfig
from ezthrottle_provider.private_files import read_own, write_own
from ezthrottle_provider.sharing.control_changes import AppFiles

from .servers.dispatcher import THIS_SERVER
from .servers.worker_count import detect_process_count


def secret_of(config: InboundConfig) -> bytes:
    """Return the configured secret, or else a random one.

    Where an account is the hash of a key or user, the workers keep one secret in ``state_dir``. With a secret each,
    they would know a customer by different accounts, and a pause would stop it in one worker only.
    """
    if config.secret is not None:
        return config.secret.reveal()

    own = THIS_SERVER.random_secret()
    has_hashed_accounts = config.trust_keys or config.identify == "user"
    if not has_hashed_accounts or THIS_SERVER.secret is not None or (detect_process_count() or 1) < 2:
        return own

    path = AppFiles(config).own().path.with_suffix(".secret")
    with suppress(OSError):
        if read_own(path) is None:
            write_own(path, own, replace=False)
        stored = read_own(path) or b""
        if len(stored) == len(own):
            return stored
    return own
