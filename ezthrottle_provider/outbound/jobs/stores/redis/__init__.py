"""A store in Redis, shared by workers on any number of machines. Any worker may die at any time.

A process sends *batches* of commands: submitted jobs, outcomes, and rate limits that a destination announced. For each
batch, the scripts in ``lua/`` also decide which jobs are next and when they may start, and publish each job to a
worker, which then has a *lease* on it. So workers never poll, fairness and limits apply across all of them, and a
request costs one round trip to Redis.

Start with ``store`` (the API for engines and clients), and then ``encoding`` (the stored formats). The engine's side is
``engine/redis_dispatcher``.
"""

from ezthrottle_provider.internal.extras import install_hint

try:
    import redis  # noqa: F401 - only to report once, for all modules here, that it is missing
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(f"a store in Redis needs redis-py. {install_hint('redis')}", name="redis") from error
