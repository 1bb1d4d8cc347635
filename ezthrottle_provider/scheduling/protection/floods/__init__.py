"""Keeps a flood from slowing the service for everybody. It only decides: time is an argument, and the caller locks.

The pools of all workers together are far larger than a database can serve, and a model or the CPU has no pool at all.

1. Who floods is counted (``flooders.py``). Anybody else's burst waits a moment, until its size has shown, and runs.
2. All flooders share one *window*: how many of their requests run at once. Only its size is inferred (``window.py``),
   from the slowdown of the other customers' requests (``slowdown.py``, ``bystanders.py``).
3. A customer whose statements have stopped coming back, as behind a locked row, starts few more (``locks.py``).

At the database, a request counts as the part of its time that it spends in statements (``routes.py``). Elsewhere it
counts as one, until it has proved harmless (``harmless.py``). All workers count together
(``census.py``). Start with ``flood_control.py``, which leaves a flooder's requests to ``applied_window.py``.
A new worker starts with what an old one knew (``inheritance.py``).
"""
