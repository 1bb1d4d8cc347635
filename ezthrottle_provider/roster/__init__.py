"""The roster: who the app's customers are, and what has lately become of their requests. No request waits for it.

It lets any process or command look a customer up, also one that is idle. Unlike the ledger, it may be lost.
Start with ``roster``. ``records`` has what is stored, in a ``file_store`` or a ``redis_store``, and ``writer`` is the
part of a worker. ``facts`` has what a lookup returns.
"""
