"""Stores: they keep accepted jobs durably, until the retention period after a job has finished is over.

Start with ``interface`` (what an engine needs from a store). Then read ``sqlite/`` (one file, one engine) or ``redis/``
(one store for workers on many machines).
"""
