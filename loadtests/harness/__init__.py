"""What the benchmarks and fault runs share.

* Running: ``runner`` is a script's command line, ``reports`` its verdict, and ``results`` the file of all verdicts.
* Servers: ``servers`` starts uvicorn with ``apps``, and ``deployments`` other servers with ``sites``;
  ``fleets`` waits until they respond. ``redis_limiter`` is a control, and ``stores``
  leads to Redis. ``limiters`` has the apps in which other limiters are compared, and ``incidents`` the apps and
  the traffic of ``bench_incidents``. ``breadth`` has the rows of ``bench_breadth``. ``commands`` starts their servers.
* Load: ``testsupport.load_generator`` sends the traffic of ``sources`` and ``timeout_clients`` from one thread, and
  ``trials`` measures a period of it. ``calls`` calls apps without a server.
* Outbound: ``limited_api``, ``account_api``, ``real_apis`` and ``token_api`` are other people's APIs, each in an
  ``api_process``. ``peers`` are other job queues, and ``cores`` keeps the cores awake.
"""

__all__: list[str] = []
