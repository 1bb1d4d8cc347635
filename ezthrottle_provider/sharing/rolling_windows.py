"""The quotas that ask Redis for each request, in one round trip: rolling windows, and quotas by a key.

For rolling windows, it runs the Lua scripts of ``limits`` over our connections.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final

from limits.storage import RedisStorage

from ezthrottle_provider.internal.lifetimes import WeakOwner

from .connection.client import RedisClient, ScriptCall
from .connection.errors import BadReplyError, RedisUnavailableError
from .connection.key_names import KeyNames
from .connection.scripts import Script, read_lua

_CONNECTIONS: Final = 8
_MAX_RELEASES: Final = 10_000  # unsent, per connection
_QUEUED_ACTIONS: Final = frozenset({"release", "keep", "withdraw"})  # nobody waits for their replies
_PROBE_INTERVAL_S: Final = 0.5
# These scripts are internals of ``limits``, so ``pyproject.toml`` bounds its major version.
_FUNCTIONS: Final = {
    "acquire_moving": RedisStorage.SCRIPT_ACQUIRE_MOVING_WINDOW,
    "read_moving": RedisStorage.SCRIPT_MOVING_WINDOW,
    "acquire_sliding": RedisStorage.SCRIPT_ACQUIRE_SLIDING_WINDOW,
    "read_sliding": RedisStorage.SCRIPT_SLIDING_WINDOW,
}
_PRELUDE: Final = "".join(
    f"local function {name}(KEYS, ARGV)\n{lua.decode()}\nend\n" for name, lua in _FUNCTIONS.items()
)
_SCRIPT: Final = Script("rolling_window", _PRELUDE + read_lua("rolling_window"))
_KEYED_QUOTA: Final = Script("keyed_quota", read_lua("keyed_quota"))
_UNAVAILABLE: Final = (
    "quotas with a strategy are counted per process until Redis can be used, like those with a key: %s"
)

_log = logging.getLogger(__name__)


class SharedWindows:
    """Thread-safe. An account always uses the same connection, so that its hits cannot overtake its releases.

    After a failure ``is_available`` is False, and no call waits until a background thread has reached Redis again.
    """

    def __init__(self, connect: Callable[[], RedisClient], names: KeyNames) -> None:
        self.is_available = True
        self._connect = connect
        self._names = names
        self._clients: dict[int, RedisClient] = {}
        self._locks = [threading.Lock() for _ in range(_CONNECTIONS)]
        self._releases = [deque[ScriptCall](maxlen=_MAX_RELEASES) for _ in range(_CONNECTIONS)]
        self._owner = WeakOwner(self)
        self._closed = threading.Event()
        self._started = threading.Lock()  # acquired once, by the call that starts the thread

    def run(self, action: str, account: str, strategy: str, amount: int, length_s: int, label: str) -> list[int] | None:
        """Return the reply of ``lua/rolling_window.lua``; None if there is none, or the action is only queued."""
        if not self.is_available:
            return None

        key = self._names.key(f"quota:{account}/{label} {strategy}")
        # An account's name may contain lone surrogates, which UTF-8 cannot encode.
        key = key.encode(errors="backslashreplace").decode()
        keys = (f"{key} previous", key, f"{key} attempts")
        call = (_SCRIPT, keys, (action, strategy, str(amount), str(length_s)))
        index = hash(account) % _CONNECTIONS
        if action in _QUEUED_ACTIONS:
            self._releases[index].append(call)
            self._wake_thread()
            return None
        return self._send(index, call)

    def take_by_key(self, buckets: Sequence[str], arguments: Sequence[int | str]) -> list[int] | None:
        """Return the reply of ``lua/keyed_quota.lua`` for the buckets with these names; None if there is none."""
        if not self.is_available:
            return None

        keys = [self._names.key(f"quota:by-key/{bucket}") for bucket in buckets]
        call = (_KEYED_QUOTA, keys, [str(argument) for argument in arguments])
        return self._send(hash(keys[0]) % _CONNECTIONS, call)

    def close(self) -> None:
        """Send the queued releases, close the connections and stop the thread."""
        self._closed.set()
        self._owner.wake()
        self._send_releases()
        self.is_available = False

        for index, lock in enumerate(self._locks):
            with lock:
                if client := self._clients.pop(index, None):
                    client.close()

    def _send(self, index: int, call: ScriptCall) -> list[int] | None:
        with self._locks[index]:
            # The call that held the lock may have failed meanwhile.
            if not self.is_available:
                return None
            return self._send_locked(index, call)

    def _send_locked(self, index: int, *calls: ScriptCall) -> list[int] | None:
        queued = self._releases[index]
        releases = [queued.popleft() for _ in range(len(queued))]
        try:
            if index not in self._clients:
                self._clients[index] = self._connect()
            reply = self._clients[index].call([*releases, *calls])[-1]
            if not calls:
                return None
            # The TTL of a missing key is negative.
            return [max(0, int(number or 0)) for number in reply]
        except BadReplyError:
            # Another program has written to this key. The other accounts are not affected.
            return None
        except Exception as error:  # whatever went wrong, the request is counted in memory and does not fail
            if self.is_available:
                cause = error.advice if isinstance(error, RedisUnavailableError) else type(error).__name__
                _log.warning(_UNAVAILABLE, cause)
            self.is_available = False
            self._wake_thread()
            return None

    def _send_releases(self) -> None:
        for index, lock in enumerate(self._locks):
            queued = self._releases[index]
            if not queued:
                continue
            with lock:
                if not self.is_available:
                    # If they were sent later, they would take back newer hits.
                    queued.clear()
                elif queued:
                    self._send_locked(index)

    def _wake_thread(self) -> None:
        self._owner.wake()
        if self._started.acquire(blocking=False):
            threading.Thread(target=self._run, args=(self._owner,), name="ezthrottle-windows", daemon=True).start()

    @staticmethod
    def _run(owner: WeakOwner[SharedWindows]) -> None:
        while owner.call(lambda windows: not windows._closed.is_set()):
            if owner.call(lambda windows: windows.is_available):
                owner.wait()
                owner.call(SharedWindows._send_releases)
            else:
                time.sleep(_PROBE_INTERVAL_S)
                owner.call(SharedWindows._probe)

    def _probe(self) -> None:
        """Find out whether Redis is back. The probe writes, since a full or read-only server still answers reads."""
        self._send_releases()
        key = self._names.key("probe")
        probe = (_SCRIPT, (key, key, key), ("hit", "moving-window", "100", "1"))
        with self._locks[0]:
            if not self._closed.is_set():
                reply = self._send_locked(0, probe)
                self.is_available = reply is not None and not self._closed.is_set()
