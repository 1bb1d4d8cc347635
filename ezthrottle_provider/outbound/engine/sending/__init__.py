"""One attempt of a job, from its request to its outcome.

``sender`` makes an ``attempt``, with ``hooks`` before and after it. ``result_handler`` then finishes or retries the
job. ``reroutes`` counts its moves to another route, and ``fallback_timer`` starts the fallback of a slow one.
``recoveries`` releases the retries of a receiver that is back. ``transport_watch`` warns if a transport uses the same
API key.
"""
