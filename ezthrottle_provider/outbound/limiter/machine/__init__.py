"""Without Redis, the processes of one app on one machine share their outbound limits through a file.

There are no rules here. A process loads the state of a limit, applies the rules of ``rules/ratelimit/`` as if it were
alone, and stores the result unless another process has been quicker. Start with ``state``.
"""
