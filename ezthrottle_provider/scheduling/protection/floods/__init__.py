"""Keeps a flood from slowing the database for everybody. It only decides: time is an argument, and the caller locks.

The pools of all workers together are far larger than a database can serve, so a fair share of each protects nobody.

1. Who floods is counted (``flooders.py``). Anybody else's burst waits a moment, until its size has shown, and runs.
2. All flooders share one *window*: how many of their requests run at once. Only its size is inferred (``window.py``),
   from the slowdown of the other customers' statements (``slowdown.py``).
3. A customer whose requests have stopped coming back, as behind a locked row, starts few more (``locks.py``).

A request counts as the part of its time that it spends in statements (``routes.py``), so an idle stream counts as
nothing. The workers of one server count together (``neighbours.py``). Start with ``crowding.py``.
"""
