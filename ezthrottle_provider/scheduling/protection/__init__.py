"""The rules that protect a service from overload, beyond the limits that are configured. Pure, like the queue.

The queue imports none of this. Start with ``rules``, which lists the rules in their order and answers the queue's
questions (``scheduling/seam.py``). Each folder has one rule, with its own introduction. Only ``shedding/`` works before
the queue: it judges the requests that have waited inside a WSGI server.
"""
