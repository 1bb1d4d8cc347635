"""Jobs as values, and the rules for them; nothing here calls or stores anything.

Read ``job`` (what is to be done), ``parsing`` (how a user's mapping becomes a job), ``work`` (a job that waits),
``records`` (what a store returns), ``apis`` (the table of APIs), ``limit_keys`` and ``subjects`` (which calls share a
limit, or may), ``answers`` with ``error_bodies`` (what an answer means for its job), ``lessons`` (and for others),
``retries`` (may the call be repeated), ``workflows`` and ``deliveries`` (which jobs follow), ``endings`` (how linked
jobs end), ``orders`` (which wait for others), ``own_events`` (deliveries without a job), ``results`` (what users get).
"""

from __future__ import annotations

from ezthrottle_provider.errors import BodyTooLargeError, JobError  # their old import path

__all__ = ["BodyTooLargeError", "JobError"]
