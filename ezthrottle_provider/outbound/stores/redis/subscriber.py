"""Receives the messages of the store for this process, in their order."""

from __future__ import annotations

import logging
import selectors
import socket
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from ezthrottle_provider.sharing.connection.errors import RedisUnavailableError

from .connections import store_unavailable

if TYPE_CHECKING:
    from ezthrottle_provider.sharing.connection.client import RedisClient
    from ezthrottle_provider.sharing.connection.server_connection import Listener

__all__ = ["Subscriber"]

_log = logging.getLogger(__name__)

_RECONNECT_S: Final = 0.1


class Subscriber:
    """Calls ``on_message`` with each message, from its own thread, and ``on_subscribed`` after each (re)connect.

    Messages that were sent while it was not connected are lost: ``on_subscribed`` has to ask for them.
    """

    def __init__(
        self,
        client: RedisClient,
        channel: str,
        on_message: Callable[[bytes], None],
        on_subscribed: Callable[[], None],
        *,
        sharded: bool,
    ) -> None:
        self._client = client
        self._sharded = sharded
        self._channel = channel
        self._on_message = on_message
        self._on_subscribed = on_subscribed
        self._closed = threading.Event()
        self._waker, self._wakeup = socket.socketpair()
        self._thread = threading.Thread(target=self._run, name="ezthrottle-subscriber", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """End the subscription and the thread."""
        self._closed.set()
        self._waker.close()
        self._thread.join()
        self._wakeup.close()
        self._client.close()

    def _run(self) -> None:
        lacked = ""
        while not self._closed.is_set():
            try:
                listener = self._client.listen(self._channel, sharded=self._sharded)
            except RedisUnavailableError as down:
                if down.lacks and down.lacks != lacked:
                    _log.error("no jobs and no results reach this process: %s", store_unavailable(down))
                lacked = down.lacks
                self._closed.wait(_RECONNECT_S)
                continue
            try:
                self._on_subscribed()
                self._listen(listener)
            except RedisUnavailableError as down:
                _log.warning("lost the subscription to the outbound store in Redis (%s); reconnecting", down.reason)
            finally:
                listener.close()

    def _listen(self, listener: Listener) -> None:
        with selectors.DefaultSelector() as selector:
            selector.register(listener, selectors.EVENT_READ)
            selector.register(self._wakeup, selectors.EVENT_READ)
            while not self._closed.is_set():
                selector.select()
                while messages := listener.messages():
                    for message in messages:
                        self._handle(message)

    def _handle(self, message: bytes) -> None:
        try:
            self._on_message(message)
        except Exception:  # the next message must still be handled
            _log.exception("a message of the outbound store could not be handled")
