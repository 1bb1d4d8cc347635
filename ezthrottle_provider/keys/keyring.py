"""The API keys and their tenants. The keys are stored as hashes, beside the jobs.

The operator is represented as ``Tenant()``, the tenant without a name.
"""

from __future__ import annotations

import logging
import re
import secrets
import string
import time
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from functools import lru_cache
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from ezthrottle_provider.customers import Customer
from ezthrottle_provider.internal.request_keys import public_hash, strip_padding
from ezthrottle_provider.outbound.jobs.backends.tenant_jobs import Tenant
from ezthrottle_provider.outbound.jobs.stores.interface import Store

from .entries import KeyEntry, decode_entries, encode_entries, merge_entries
from .storage import KeyStorage, KeyStorageError

_log = logging.getLogger(__name__)

_PREFIX: Final = "ezt_"
_KEY_LENGTH: Final = 40  # characters out of 62: 238 bits
KEY_PATTERN: Final = re.compile(rb"ezt_[A-Za-z0-9]{40}")
_ALPHABET: Final = string.ascii_letters + string.digits
_REFRESH_INTERVAL_S: Final = 0.5
_OPERATOR: Final = "operator"
_FORGOTTEN: Final = "(forgotten)"  # replaces the name of a tenant whose data was deleted
_TENANT_SUFFIX: Final = " (tenant)"
_REQUIRES_KEYS: Final = "asks-for-keys"  # the name of a flag in the store
_CONTROL: Final = re.compile(rb"[\x00-\x1f\x7f]")


class Keyring:
    """All API keys; finds the tenant of a key. ``own`` is the operator's key, which is not stored.

    Changes by another process take effect within a second. While the keys cannot be read, only the operator's is
    valid. Raises ``KeyStorageError`` if that is so from the start, and ``ValueError`` for a bad ``own``.
    """

    def __init__(self, storage: KeyStorage, *, own: str = "") -> None:
        self._storage = storage
        key = strip_padding(own).encode("utf-8", "surrogateescape")
        if own and (not key or _CONTROL.search(key)):
            raise ValueError("must be a single line that is not empty")
        self._operator_hash = public_hash(key) if own else ""

        self._entries: list[KeyEntry] = []
        # This is never reset: if the stored keys are lost, requests still need a key.
        self._has_issued_keys = False
        self._tenants: Mapping[str, Tenant] = {}
        self._refresh_at = 0.0
        self._document: bytes | None = None
        self._failure = ""  # why the keys cannot be read now
        self._is_store_marked = False
        self._read()

    @property
    def is_open(self) -> bool:
        """Whether requests are currently accepted without a key."""
        self.refresh()
        return not (self._operator_hash or self._has_issued_keys or self._failure)

    @property
    def has_operator_key(self) -> bool:
        return bool(self._operator_hash)

    def is_operator_key(self, key: str) -> bool:
        return public_hash(strip_padding(key).encode("utf-8", "replace")) == self._operator_hash

    def syncing(self) -> AbstractContextManager[None]:
        """Follow Redis in a thread until the block ends. A server needs this, so that no request waits for Redis."""
        return self._storage.syncing()

    def check(self) -> None:
        """Raise ``KeyStorageError`` if the keys cannot be read now."""
        self.refresh()
        if self._failure:
            raise KeyStorageError(self._failure)

    def customer(self, key: str) -> Customer | None:
        """Return the customer of a key, for the inbound middleware in front of this API."""
        tenant = self.find(key.encode("utf-8", "surrogatepass"))
        return None if tenant is None else _customer(tenant.name, tenant.tier)

    def mark_store(self, store: Store) -> None:
        """If keys exist, set a flag in the job store; if that flag is set, require keys even though none were found.

        So a server on a copy of the store that lacks the key file still rejects requests without a key.
        """
        if self._is_store_marked:
            return

        was_marked = store.get_value(_REQUIRES_KEYS) is not None
        if self._has_issued_keys and not was_marked:
            store.update_value(_REQUIRES_KEYS, lambda _: b"1")
        self._is_store_marked = self._has_issued_keys or was_marked

        if was_marked and not self._has_issued_keys:
            self._has_issued_keys = True
            _log.error(
                "the API keys of this store are missing, so only the operator's key is valid: restore them from the "
                "backup, or create new ones with `ezthrottle keys create`"
            )

    def entries(self) -> list[KeyEntry]:
        """Return all keys, revoked ones included, the oldest first."""
        return list(self._entries)

    def create(self, tenant: str, *, tier: str = "") -> tuple[KeyEntry, str]:
        """Create a key; only its hash is stored. Raises ``ValueError`` for an invalid name."""
        # Otherwise "acme" and "acme " would be two tenants that look the same.
        tenant = tenant.strip()
        # The constructor validates both names.
        Customer(tenant, tier=tier)

        key = _PREFIX + "".join(secrets.choice(_ALPHABET) for _ in range(_KEY_LENGTH))
        entry = KeyEntry(
            id=secrets.token_hex(4),
            tenant=tenant,
            tier=tier,
            hash=public_hash(key.encode()),
            created_at=int(time.time()),
        )
        self._change(lambda entries: [*entries, entry])
        return entry, key

    def merge(self, entries: list[KeyEntry]) -> None:
        """Add the keys and the revocations of another keyring. A revoked key stays revoked."""
        if merge_entries(self._entries, entries) != self._entries:
            self._change(lambda own: merge_entries(own, entries))

    def revoke(self, key_id: str) -> bool:
        """Revoke a key; return whether it was valid."""
        return self._revoke(lambda entry: entry.id == key_id and entry.revoked_at is None) > 0

    def forget(self, tenant: str) -> int:
        """Revoke the keys of a tenant and remove its name; return how many there were.

        The keys' entries stay, because a server without entries accepts local requests without a key.
        """
        blank = {"tenant": _FORGOTTEN, "hash": "", "tier": "", "created_at": int(time.time())}
        return self._revoke(lambda entry: entry.tenant == tenant, **blank)

    def _revoke(self, matches: Callable[[KeyEntry], bool], **fields: Any) -> int:
        """Revoke the matching keys, and set these fields in their entries. Return their number."""
        self._read()
        fields["revoked_at"] = int(time.time())
        count = sum(1 for entry in self._entries if matches(entry))
        # Without a match, no key file must be created.
        if count:
            self._change(lambda entries: [replace(one, **fields) if matches(one) else one for one in entries])
        return count

    def find(self, key: bytes) -> Tenant | None:
        """Return the tenant of a key as of the last ``refresh``, or None if the key is not valid."""
        hashed = public_hash(key)
        if hashed == self._operator_hash:
            return Tenant()
        # The key may have been revoked since the last successful read.
        if self._failure:
            return None
        return self._tenants.get(hashed)

    def refresh(self) -> None:
        """Read the keys again if that is due. A failure is logged, and ``check`` raises it."""
        now = time.monotonic()
        if now >= self._refresh_at:
            self._refresh_at = now + _REFRESH_INTERVAL_S
            try:
                self._read()
            except KeyStorageError as error:
                if str(error) != self._failure:
                    _log.error("%s. Until this is fixed, only the operator's key is accepted", error)
                self._failure = str(error)

    def _read(self) -> None:
        document = self._storage.read()
        if document != self._document:
            self._entries = decode_entries(document)
            self._has_issued_keys = self._has_issued_keys or bool(self._entries)
            valid = [entry for entry in self._entries if entry.revoked_at is None]
            self._tenants = {entry.hash: Tenant(entry.tenant, entry.tier) for entry in valid}
        self._document = document
        self._failure = ""

    def _change(self, change: Callable[[list[KeyEntry]], list[KeyEntry]]) -> None:
        self._storage.change(lambda old: encode_entries(change(decode_entries(old))))
        self._read()


def no_valid_key() -> bytes:
    """Return a document with one revoked key, for restored stores: a server without any entry would require no key."""
    now = int(time.time())
    return msgspec.json.encode([KeyEntry(id="restored", tenant="restored", hash="", created_at=now, revoked_at=now)])


@lru_cache(maxsize=4096)
def _customer(tenant: str, tier: str) -> Customer:
    """Return a tenant as the inbound middleware knows it. One named "operator" gets a suffix, to avoid a clash."""
    if tenant.replace(_TENANT_SUFFIX, "") == _OPERATOR:
        return Customer(tenant + _TENANT_SUFFIX, tier=tier)
    return Customer(tenant or _OPERATOR, tier=tier)
