"""A window for each customer at the database. It only decides: time is an argument, and the caller locks.

The pools of all workers together are far larger than a database can serve, so a fair share of each protects nobody.
The database's capacity is unknown, but it shows in how long the statements of *other* customers take. This is TCP's
congestion window, with that time as the signal of delay:

1. A customer begins with a small window, and with room for a page of quick requests beside it (``window.py``).
2. The window grows while the others are as quick as usual (``witnesses.py``), but not while many of its requests only
   wait at one of the app's pools. More would get no connection either, and would cost threads and CPU time.
3. If they stay slow, the windows of the heavy customers are halved. A cut that does not help is undone.
4. What is usual is not learnt while a customer is heavy, so a flood that grows slowly cannot become usual.
5. A customer whose quick requests have stopped coming back, as behind a locked row, starts no more of them.

A window counts whole requests, each by the part of its time that its route spends in statements (``routes.py``). So a
request waits in its queue, where it holds no thread, connection or lock. The workers of one server hear the same
witnesses (``neighbours.py``). Start with ``crowding.py``.
"""
