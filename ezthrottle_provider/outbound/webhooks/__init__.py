"""Webhooks: how the result of a job reaches its receiver, and how that knows who sent it.

Read ``signatures`` (signing and verifying), ``secrets`` (which secret signs), ``receivers`` (which get
nothing any more) and ``receiving`` (what the framework integrations do with a request). A delivery is a job like
any other: ``jobs.deliveries`` makes it.
"""

from __future__ import annotations

__all__: list[str] = []
