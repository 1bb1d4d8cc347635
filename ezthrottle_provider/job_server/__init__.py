"""The server of ``ezthrottle serve``: an HTTP API for the outbound engine.

Start with ``app``: the routes, and the fair queue in front of them. A *tenant* is the owner of an API key of this
server. The modules named ``*_api`` each have one group of routes.

``outbound/jobs/backends`` has the rest: ``http_api`` has the routes for ``EZThrottle`` clients and the JSON helpers,
and ``tenant_jobs`` keeps the jobs of tenants apart.
"""
