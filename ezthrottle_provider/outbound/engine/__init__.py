"""The engine: takes jobs from a store when their turn has come, makes the calls, and saves how they end.

Read in this order:

* ``engine``: the event loop in which all of it runs; what an answer means for a job
* ``dispatcher``: which job is next, and what becomes of it, for a store of one process
* ``queues``: the jobs in memory, by destination, API key and user; whose turn it is. ``registry`` finds them
* ``holdups``: which jobs wait after a refusal, or beside a call that hangs; ``purses``: which wait for a budget
* ``memory``: what of both outlives a restart
* ``attempt``: one call: the request, its route, a second try if it is late
* ``user_functions``: fresh headers for a call; ``webhook_calls``: what is asked and noted of a receiver
* ``outages``: what happens while the store fails
* ``events``: what clients that wait for a job are told; ``mailbox`` and ``timers``: tools of the loop
* ``redis_dispatcher`` with ``redis_places`` and ``redis_pauses``: in the dispatcher's place where workers share a Redis

Why Redis has a scheduler of its own, in Lua: one ``Dispatcher`` that owns the queues there did a tenth fewer jobs a
second, went on later when its worker died, and left all calls of a key to one process. The rules about answers,
pauses and budgets are in neither of them, but in ``engine``, ``holdups`` and ``pacing/``, once.
"""

from __future__ import annotations

__all__: list[str] = []
