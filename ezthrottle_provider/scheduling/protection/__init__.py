"""The rules that protect a service from overload, beyond the limits that are configured. Pure, like the queue.

Which rule acts when:

Rule            When                                      Evidence                        Limits
reserves/       slots are counted, and requests can wait  counts and durations            a customer with many slots
thread_cap/     half of the slots or threads are taken    whose requests are long         a customer on a route
floods/         a customer floods, and waiting is cheap   others' statements or latency   all flooders, by one window
hidden_places/  a customer has grown on a route           others' first bytes and errors  that customer on that route
automatic/       no limit is set                           the routes' latencies           all excess requests
shedding/       requests queue inside a WSGI server       the wait there                  a flooder, by rejecting it

With no limit set, ``hidden_places/`` and ``automatic/`` hold back only flooders, except in an overload (``promise``).
These two and ``floods/`` infer, so they reject and name nobody until ``proof/`` has seen their hold help.
Under a fixed limit, floods are counted from the first statement on. ``long_requests/`` has what the thread cap and
``hidden_places/`` share. ``app_pool_waits`` keeps a customer's route in the queue while it is stalled at one of the
app's pools. The reserve of those pools is in ``scheduling/semaphore/``.
``pauses`` keeps the time in which the process has not run out of the evidence.

The queue imports none of this. Start with ``rules``, which lists the rules in their order and answers the queue's
questions (``scheduling/seam.py``). Each folder has its own introduction. Only ``shedding/`` works before the queue.
Code that only reports on the rules reads their ``status``.
"""
