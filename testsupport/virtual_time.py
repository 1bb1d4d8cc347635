"""An event loop for coroutines that never really sleep."""

import asyncio
import selectors
import time
from contextlib import contextmanager


class VirtualLoop(asyncio.SelectorEventLoop):
    """Its time jumps to the next timer. Adding to ``now`` stands for code that blocks the loop."""

    def __init__(self, pauses=None):
        self.now = 0.0
        self._pauses = pauses
        selector = selectors.DefaultSelector()
        self._select = selector.select
        self._is_real = False
        selector.select = self.skip
        super().__init__(selector)

    def skip(self, timeout):
        if not self._is_real:
            self.now += timeout + 1e-6
            if self._pauses is not None:
                self.now = self._pauses.runs_again_at(self.now)
            return []
        began_at = time.monotonic()
        events = self._select(timeout)
        self.now += time.monotonic() - began_at
        return events

    def time(self):
        return self.now

    @contextmanager
    def real_time(self):
        """Wait for sockets and threads during the block, as any event loop does."""
        self._is_real = True
        try:
            yield
        finally:
            self._is_real = False
