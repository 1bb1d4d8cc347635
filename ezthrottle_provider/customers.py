"""The caller of a request: its customer, its API key, and its network address.

Three rules hold in this module.

1. A raw key leaves this module only as a keyed hash: no ``repr``, error text or log line holds one.
2. An ambiguous value counts as missing: two different keys are no key, and an invalid forwarded address ends the search
   for the client's address. A caller can lose an identity by sending invalid data, but never gain one.
3. The work and memory that a request can cause are bounded.
"""

from __future__ import annotations

import hashlib
import inspect
import ipaddress
import math
import re
import secrets
from collections.abc import Callable, Iterable, Mapping
from dataclasses import KW_ONLY, dataclass
from itertools import pairwise
from typing import Any, Final, NamedTuple
from uuid import UUID

from .headers import NESTED_CALL
from .instrumentation import describe_error, shown

__all__ = [
    "NESTED",
    "ClientAddress",
    "Customer",
    "appearance",
    "check_key_strength",
    "hash_key",
    "is_name",
    "is_timezone",
    "key_extractor",
    "name_of_user",
    "or_credentials",
    "public_hash",
]

Headers = Iterable[tuple[bytes, bytes]]
Key = bytes | str
KeyExtractor = Callable[[Headers, Mapping[str, Any]], Key | None]
Network = ipaddress.IPv4Network | ipaddress.IPv6Network

NESTED: Final = secrets.token_bytes(16)  # which no key is
"""What a request with the header of a nested call shows, see ``appearance``."""

MAX_KEY_LENGTH: Final = 8192
"""Longer than any token in use (servers refuse header lines of 8 to 64 KiB); what is longer counts as no key."""


@dataclass(frozen=True, slots=True, init=False)
class Customer:
    """The account behind a key: what an app names, or ``resolve`` returns.

    ``id`` names the account in metrics, pages and Redis, so it must not be the key; a number or a UUID counts as its
    text. ``tier`` names a configured tier (empty: the one called ``default``). ``weight`` (> 0) replaces the tier's;
    ``priority`` (0-9, higher first) orders this customer's own requests and never those of others. Its quotas go by
    the days of its ``timezone``, and its months begin on its ``billing_day`` (1-31); without them as in the config.

    Raises ``TypeError`` or ``ValueError`` for other values.
    """

    id: str
    _: KW_ONLY
    tier: str
    weight: float | None
    priority: int
    timezone: str
    billing_day: int | None

    def __init__(
        self,
        id: str | int | UUID,
        *,
        tier: str = "",
        weight: float | None = None,
        priority: int = 5,
        timezone: str = "",
        billing_day: int | None = None,
    ) -> None:
        if isinstance(id, int | UUID) and not isinstance(id, bool):
            id = str(id)
        _check_label("id", id, at_most=256)
        if not id:
            raise shown(ValueError("a customer's id must not be empty; for an unknown key, return None instead"))
        _check_label("tier", tier, at_most=64)
        if weight is not None:
            _check_number(
                weight, (int, float), lambda: 0 < weight < math.inf, "weight must be a number above 0, or None"
            )
        _check_number(priority, (int,), lambda: 0 <= priority <= 9, "priority must be a whole number from 0 to 9")
        if billing_day is not None:
            _check_number(billing_day, (int,), lambda: 1 <= billing_day <= 31, "billing_day must be from 1 to 31")
        if timezone and not is_timezone(timezone):
            raise shown(ValueError('a customer\'s timezone must be a name such as "Europe/Berlin"'))
        values = (id, tier, weight, priority, timezone, billing_day)
        for name, value in zip(_FIELDS, values, strict=True):
            object.__setattr__(self, name, value)


_FIELDS: Final = ("id", "tier", "weight", "priority", "timezone", "billing_day")
# Log lines, metric labels and Redis keys contain names: control characters, line ends and lone surrogates do harm
# there, and so do the marks that turn the direction of the text after them.
_HARMFUL: Final = re.compile("[\\x00-\\x1f\\x7f-\\x9f\\u2028-\\u202e\\u2066-\\u2069\\ud800-\\udfff]")


def is_name(text: str) -> bool:
    """Tell whether a text has only characters that a name may have."""
    return text.isprintable() or not _HARMFUL.search(text)


def is_timezone(name: object) -> bool:
    """Tell whether this machine knows a time zone of that name."""
    from zoneinfo import ZoneInfo  # most apps need none

    try:
        return isinstance(name, str) and bool(ZoneInfo(name))
    except (LookupError, OSError, ValueError):
        return False


def _check_label(name: str, value: object, *, at_most: int) -> None:
    if not isinstance(value, str):
        raise shown(TypeError(f"a customer's {name} must be a str, not {type(value).__name__[:60]}"))
    if len(value) > at_most or not is_name(value):  # the message does not quote it, because it may be a key
        raise shown(ValueError(f"a customer's {name} must be printable and at most {at_most} characters"))


def _check_number(value: object, kinds: tuple[type, ...], fits: Callable[[], bool], rule: str) -> None:
    if isinstance(value, bool) or not isinstance(value, kinds):
        raise shown(TypeError(f"a customer's {rule}"))
    if not fits():
        raise shown(ValueError(f"a customer's {rule}"))


# Hashes


def key_bytes(key: Key) -> bytes:
    """The bytes of a key that are hashed, whatever type its extractor returned."""
    return key if isinstance(key, bytes) else key.encode("utf-8", "surrogatepass")


def hash_key(raw: bytes, secret: bytes) -> str:
    """The keyed hash under which a key is known everywhere outside this process's memory: 32 hex digits.

    BLAKE2b in its keyed mode (RFC 7693) with a digest of 16 bytes. Raises ``ValueError`` for an empty secret.
    """
    if len(secret) > 64:
        secret = hashlib.blake2b(secret).digest()
    elif not secret:
        raise ValueError("the secret that keys are hashed with must not be empty")
    return hashlib.blake2b(raw, digest_size=16, key=secret).hexdigest()


def public_hash(raw: bytes) -> str:
    """The unkeyed hash that a config file may list under ``key_hashes``: ``sha256$`` and 64 hex digits.

    It can be searched by brute force, so only keys that pass ``check_key_strength`` should be listed.
    """
    return "sha256$" + hashlib.sha256(raw).hexdigest()


_ALPHABETS: Final = ((re.compile(r"[0-9]+"), 10), (re.compile(r"[0-9a-f]+|[0-9A-F]+"), 16))
_UUID: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.IGNORECASE)


def check_key_strength(raw: bytes) -> None:
    """Refuse a key that does not look like 128 random bits, so that publishing its hash gives nothing away.

    Raises ``ValueError`` with the reason, never with the key. The estimate is from above: it counts the alphabet in
    use times the length and looks for repetition and sequences. A pass-phrase can look random to it.
    """
    if len(raw) > MAX_KEY_LENGTH:
        raise ValueError(f"the key is longer than {MAX_KEY_LENGTH} bytes and would never be accepted")
    text = raw.decode("latin-1")
    if _UUID.fullmatch(text):
        raise ValueError("a UUID holds at most 122 random bits; 128 are needed")
    tail = text[-64:]  # the end: keys have a constant prefix, and this much is 200 bits even of digits
    letters = "".join(character for character in tail if character.isalnum())
    alphabet = next((size for pattern, size in _ALPHABETS if pattern.fullmatch(letters)), 0)
    if not alphabet:
        alphabet = 36 if letters in (letters.lower(), letters.upper()) else 62
    bits = len(tail) * math.log2(alphabet)
    if bits < 128:
        raise ValueError(f"the key looks like at most {int(bits)} random bits; 128 are needed")
    triples = len(tail) - 2
    if len({tail[i : i + 3] for i in range(triples)}) < 0.75 * triples:
        raise ValueError("the key repeats itself; 128 random bits are needed")
    steps = sum(abs(ord(left) - ord(right)) <= 1 for left, right in pairwise(tail))
    if steps > len(tail) / 2:
        raise ValueError("the key looks like a sequence; 128 random bits are needed")


# Keys


def key_extractor(
    identify: str | Callable[..., Any], *, on_failure: Callable[[str], None] | None = None
) -> KeyExtractor:
    """The function ``(headers, scope) -> key or None`` for one value of ``identify``.

    ``header:NAME`` takes that header's value, ``bearer`` the token of ``Authorization``, ``user`` the framework's user
    (``scope["user"]``: its middleware must run outside ours), and ``ip`` takes nothing. A function is
    called with the same arguments. Header names are lower-case bytes, as ASGI has them. An error of the user's code is
    passed to ``on_failure`` as a short text (see ``describe_error``), and the request counts as one without a key.

    Raises ``ValueError`` for another value, and for an async function.
    """
    if not isinstance(identify, str):
        if is_async(identify):
            raise ValueError("identify must not be async; only resolve may be")
        return _guarded(identify, on_failure)
    if identify == "ip":
        return lambda headers, scope: None
    if identify == "bearer":
        return _bearer_token
    if identify == "user":
        return _guarded(_framework_user, on_failure)
    kind, _, name = identify.partition(":")
    if kind == "header":
        return _header_value(name)
    raise ValueError('identify must be "header:NAME", "bearer", "ip", "user" or a function')


def appearance(identify: str | Callable[..., Any], key_of: KeyExtractor) -> KeyExtractor:
    """The function ``(headers, scope)`` to what a request shows of its key, as it was sent; ``None`` for none, or two.

    Cheaper than the key, and enough to know a caller again; ``key_of`` is asked where the key itself is all there is to
    look at. What says that it is a nested call shows ``NESTED``, whatever its key.
    """
    if identify == "bearer":
        return _value_of(b"authorization", marked=True)
    if isinstance(identify, str) and identify.startswith("header:"):
        return _value_of(identify.removeprefix("header:").lower().encode("ascii"), marked=True)
    marked = _value_of(b"", marked=True)
    return lambda headers, scope: marked(headers, scope) or key_of(headers, scope)


def is_async(function: Callable[..., Any]) -> bool:
    """Whether calling it makes a coroutine: an ``async def``, a partial of one, an object with such a ``__call__``."""
    return any(map(inspect.iscoroutinefunction, (function, type(function).__call__)))


_COMMA: Final = ord(",")  # to look for bytes in bytes takes three times as long: Python tries a number first


def _header_value(name: str) -> KeyExtractor:
    if not re.fullmatch(r"[!#$%&'*+.^_`|~0-9A-Za-z-]+", name):
        raise ValueError('identify must be "header:" and the name of one header, such as "header:x-api-key"')
    value_of = _value_of(name.lower().encode("ascii"))

    def extract(headers: Headers, scope: Mapping[str, Any]) -> bytes | None:
        found = value_of(headers, scope)
        if found is None or len(found) > MAX_KEY_LENGTH:
            return None
        if (
            _COMMA in found
        ):  # WSGI servers and proxies join repeated headers (RFC 9110, 5.3): two keys are none here too
            parts = {part.strip(b" \t") for part in found.split(b",")}
            return parts.pop() or None if len(parts) == 1 else None
        return found.strip(b" \t") or None

    return extract


def _value_of(wanted: bytes, *, marked: bool = False) -> Callable[[Headers, Mapping[str, Any]], bytes | None]:
    """The function that returns a header's value as it was sent; two different ones are none.

    With ``marked`` it is ``NESTED`` for what says that it is a nested call. Names are compared without case: hypercorn
    can pass them on as the client wrote them.
    """
    length, marker_length = len(wanted), len(NESTED_CALL) if marked else -1

    def value_of(headers: Headers, scope: Mapping[str, Any]) -> bytes | None:
        found: bytes | None = None
        if type(headers) is not list and (find := getattr(headers, "get", None)) is not None:
            found = NESTED if marked and find(NESTED_CALL) is not None else find(wanted)  # WSGI's: each is there once
        else:
            for header, value in headers:
                size = len(header)
                if size == length and (header == wanted or header.lower() == wanted):
                    if found is not None and found != value:
                        return None
                    found = value
                elif size == marker_length and header.lower() == NESTED_CALL:
                    return NESTED
        return found

    return value_of


_authorization: Final = _header_value("authorization")


def _bearer_token(headers: Headers, scope: Mapping[str, Any]) -> bytes | None:
    value = _authorization(headers, scope)
    if not isinstance(value, bytes) or value[:7].lower() != b"bearer ":
        return None
    return value[7:].strip(b" \t") or None


_cookies: Final = _value_of(b"cookie")
_SESSION: Final = re.compile(rb"(?:^|[;,]\s*)(session(?:id)?=[^;,]{1,4096})")  # Flask's and Django's


def or_credentials(key_of: KeyExtractor) -> KeyExtractor:
    """The function that takes the Authorization of a request without a key, or else its session cookie."""

    def extract(headers: Headers, scope: Mapping[str, Any]) -> Key | None:
        key = key_of(headers, scope) or _authorization(headers, scope)
        if key is None and (session := _SESSION.search(_cookies(headers, scope) or b"")):
            return session[1]
        return key

    return extract


def _framework_user(headers: Headers, scope: Mapping[str, Any]) -> Key | None:
    return name_of_user(scope.get("user"))


def name_of_user(user: Any) -> str | None:
    """Return what identifies a user of Django or Starlette; None unless it is logged in."""
    # "is True", for a user class on which it is a method would make everybody authenticated.
    if user is None or getattr(user, "is_authenticated", None) is not True:
        return None
    for attribute in ("pk", "identity", "display_name"):  # Django's, where a display_name is no identity; Starlette's
        try:
            name = getattr(user, attribute)
        except (AttributeError, NotImplementedError):  # Starlette's BaseUser raises the latter
            continue
        # Only what has a stable text: the repr of some object would make every request a customer of its own.
        if isinstance(name, (str, int, UUID)):
            return str(name)
    return None


def _guarded(function: Callable[..., Any], on_failure: Callable[[str], None] | None) -> KeyExtractor:
    def extract(headers: Headers, scope: Mapping[str, Any]) -> Key | None:
        try:
            if type(headers) is list and not b"".join([name for name, _ in headers]).islower():
                headers = [(name.lower(), value) for name, value in headers]
                scope = {**scope, "headers": headers}
            key = function(headers, scope)
            failure = _fault_of(key)
        except Exception as error:  # the user's code may raise anything; a request without a key is still served
            failure = describe_error(error)
        if failure:
            if on_failure is not None:
                on_failure(failure)
            return None
        return key if key and len(key) <= MAX_KEY_LENGTH else None

    return extract


def _fault_of(key: object) -> str:
    if key is None or isinstance(key, (bytes, str)):
        return ""
    return f"TypeError: it returned {type(key).__name__[:60]}, not bytes, str or None"


# Addresses


class _Hop(NamedTuple):
    address: str
    trusted: bool


_MAX_HOPS: Final = 32
_MAX_HEADER_BYTES: Final = 8192
_MAX_HOP_BYTES: Final = 64
_MAX_KNOWN: Final = 4096
_CLIENT_HEADERS: Final = frozenset({b"x-forwarded-for", b"x-real-ip", b"forwarded", b"cf-connecting-ip"})
_UWSGI_SOCKET: Final = "0.0.0.0"  # noqa: S104 - as uWSGI calls the other end of a unix socket; nothing binds to it
_UNNAMED_SOCKET: Final = (
    "requests come through a unix socket, so from a proxy, but trusted_proxies does not name it: its client header is "
    'ignored, and all unverified callers count as one. Add "unix" to trusted_proxies.'
)
_WITH_PORT: Final = re.compile(r"(?:\[([^\]]*:[^\]]*)\]|([0-9.]+))(?::(?:[0-9]{1,5}|_[0-9A-Za-z._-]+))?")
_PAIR: Final = re.compile(
    rb"[ \t]*([!#$%&'*+.^_`|~0-9A-Za-z-]+)=" rb'([!#$%&\'*+.^_`|~0-9A-Za-z-]+|"(?:[^"\\]|\\.)*")[ \t]*(?:;|\Z)'
)


class ClientAddress:
    """The network address that a request is accounted to: IPv4 whole, IPv6 by its /48.

    Only when the direct peer is one of ``trusted_proxies`` (networks, or ``"unix"`` for the other end of a unix
    socket) is ``client_header`` believed, and it is read from the right: each entry was written by the hop before it,
    so the first one that is not a trusted proxy is the client, and what stands to its left is its own invention. An
    entry that does not parse stops the walk at the last good hop. ``forwarded`` is read as RFC 7239 says, any other
    header as a list of addresses.

    ``doubt`` is called once with a sentence, when a request shows that a setting hides the addresses behind a proxy.
    """

    def __init__(
        self,
        trusted_proxies: Iterable[Network | str] = (),
        client_header: str = "x-forwarded-for",
        doubt: Callable[[str], None] | None = None,
    ) -> None:
        trusted = tuple(trusted_proxies)
        self._networks = tuple(proxy for proxy in trusted if not isinstance(proxy, str))
        self._header = client_header.lower().encode("latin-1")
        self._local = _Hop("local", "unix" in trusted)
        self._doubt = doubt
        # What a server says of its peer and what a header claims are kept apart: only the former may name no address.
        self._peers: dict[str | None, _Hop] = {}
        self._hops: dict[bytes, _Hop] = {}

    def address(self, peer: str | None, headers: Headers) -> str:
        """The address of one request; never raises. ``peer``: the other end of the connection, ``None`` if unknown."""
        hop = self._peers.get(peer) or self._meet(peer)
        if not hop.trusted:
            if self._doubt is not None and hop.address in ("local", _UWSGI_SOCKET) and self._entries(headers):
                self._tell(_UNNAMED_SOCKET)
            return hop.address
        entries = self._entries(headers)
        if not entries and self._doubt is not None:
            self._look_for_another(headers)
        for entry in entries:
            claimed = self._hops.get(entry) or self._parse(entry)
            if claimed is None:
                break
            hop = claimed
            if not hop.trusted:
                break
        return hop.address

    def _look_for_another(self, headers: Headers) -> None:
        """A trusted proxy sent no client header: tell which one it sent instead, if it did."""
        sent = next((name.decode().lower() for name, _ in headers if name.lower() in _CLIENT_HEADERS), None)
        if sent is not None:
            wanted = self._header.decode("latin-1")
            self._tell(
                f"a trusted proxy sends {sent} but not {wanted}, so all unverified callers behind it count as one. If "
                f'the proxy sets {sent} itself, set client_header = "{sent}"; otherwise let it send {wanted}.'
            )

    def _tell(self, text: str) -> None:
        doubt, self._doubt = self._doubt, None
        if doubt is not None:
            doubt(text)

    def _entries(self, headers: Headers) -> list[bytes]:
        """What the client header says, the nearest hop first, at most 32 hops and 8 KiB of it."""
        lines = [value for name, value in headers if name.lower() == self._header]
        if not lines:
            return []
        text = b",".join(lines)
        if len(text) > _MAX_HEADER_BYTES:
            text = text[-_MAX_HEADER_BYTES:].partition(b",")[2]  # the first entry may be a part of one
        entries = text.rsplit(b",", _MAX_HOPS)[-_MAX_HOPS:]
        entries.reverse()
        return entries

    def _meet(self, peer: str | None) -> _Hop:
        ip = _parse_ip(peer) if peer else None
        if ip is not None:
            hop = self._hop(ip)
            if hop.address == _UWSGI_SOCKET and self._local.trusted:
                hop = _Hop(_UWSGI_SOCKET, True)
        elif not peer or peer == "localhost" or peer.startswith(("/", "unix:")):  # "localhost": waitress's
            hop = self._local
        else:  # a server that knows its peer by some other name, such as a test client
            hop = _Hop(peer[:_MAX_HOP_BYTES] if peer.isprintable() else "local", False)
        if len(self._peers) >= _MAX_KNOWN:
            self._peers.clear()
        self._peers[peer] = hop
        return hop

    def _parse(self, entry: bytes) -> _Hop | None:
        node = _forwarded_for(entry) if self._header == b"forwarded" else entry
        ip = _parse_ip(node.decode("latin-1").strip(" \t")) if node is not None else None
        if ip is None:
            return None
        hop = self._hop(ip)
        if len(entry) <= _MAX_HOP_BYTES:
            if len(self._hops) >= _MAX_KNOWN:
                self._hops.clear()
            self._hops[entry] = hop
        return hop

    def _hop(self, ip: ipaddress.IPv4Address | ipaddress.IPv6Address) -> _Hop:
        trusted = any(ip in network for network in self._networks)
        if ip.version == 4:
            return _Hop(str(ip), trusted)
        return _Hop(f"{ipaddress.IPv6Address(int(ip) >> 80 << 80)}/48", trusted)


def _parse_ip(text: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """The address in ``1.2.3.4``, ``1.2.3.4:80``, ``2001:db8::1`` or ``[2001:db8::1]:80``; a mapped IPv4 as such."""
    if len(text) > _MAX_HOP_BYTES:
        return None
    with_port = _WITH_PORT.fullmatch(text)
    try:
        ip = ipaddress.ip_address((with_port[1] or with_port[2]) if with_port else text)
    except ValueError:
        return None
    return ip.ipv4_mapped or ip if isinstance(ip, ipaddress.IPv6Address) else ip


def _forwarded_for(element: bytes) -> bytes | None:
    """The node of the ``for`` parameter of one ``Forwarded`` element; ``None`` unless the element is well-formed.

    The header was split at every comma, also at those inside a quoted string. That is safe because such a piece ends
    with a quote that it does not open, so it is no element by this strict grammar and the walk stops there.
    """
    node, position = None, 0
    while position < len(element):
        pair = _PAIR.match(element, position)
        if pair is None:
            return None
        if pair[1].lower() == b"for":
            if node is not None:
                return None
            node = pair[2].strip(b'"')
        position = pair.end()
    return node
