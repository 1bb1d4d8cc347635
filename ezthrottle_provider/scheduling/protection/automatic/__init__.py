"""The automatic concurrency limit: how many requests run where ``max_concurrent`` is not set.

``automatic_limit`` states the rules, and joins the parts. ``surges`` tells excess requests from usual ones, and
``slow_start`` lets the excess in gradually. ``harm`` is the verdict on a surge.
``latency_baseline`` and ``route_loads`` find the slow routes. ``window``
is the limit on them, and ``probes`` times its adjustments.
``announced_window`` is the concurrency in our response headers while there is no limit.

``applied_limit`` applies the limit to a pool. ``found_limit`` is the capacity that it or the flooders' window has
found, and ``flood_reports`` passes that on to other workers.
"""
