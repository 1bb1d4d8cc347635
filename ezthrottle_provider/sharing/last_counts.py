"""Sends the usage and the plans that a stopping process still has, in as many messages as that takes."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from contextlib import closing
from typing import Final

from .connection.client import RedisClient
from .connection.errors import BadReplyError, RedisUnavailableError
from .connection.key_names import KeyNames
from .connection.scripts import COUNT
from .exchange.messages import UsageReply
from .exchange.quota_counts import SharedQuotas
from .quota_admin import send_plans
from .usage_sender import UsageSender

# The most counters that a process keeps take a few seconds. Servers kill a stopping worker after 30 s by default.
_MAX_TOTAL_S: Final = 20.0
# All workers of a deploy stop at once, so a reply may well be late. A message that is sent again counts once.
_MAX_TIMEOUTS_IN_A_ROW: Final = 3

_log = logging.getLogger("ezthrottle_provider")


def send_last_counts(
    connect: Callable[[], RedisClient], names: KeyNames, quotas: SharedQuotas, usage: UsageSender, process: str
) -> None:
    """Block until nothing is unsent. If Redis cannot be used, log that and return."""
    usage.collect_last()
    if not quotas.has_unsent and not usage.has_batches:
        return

    try:
        with closing(connect()) as client:
            _send_all(client, names, quotas, usage, process)
    except (RedisUnavailableError, BadReplyError, TimeoutError) as error:
        cause = error.advice if isinstance(error, RedisUnavailableError) else str(error)
        _log.warning("this process stops with usage or plans that Redis has not received: %s", cause)


def _send_all(client: RedisClient, names: KeyNames, quotas: SharedQuotas, usage: UsageSender, process: str) -> None:
    deadline = time.monotonic() + _MAX_TOTAL_S
    timeouts = 0
    while quotas.has_unsent or usage.has_batches:
        if time.monotonic() > deadline:
            raise TimeoutError(f"sending them has taken over {_MAX_TOTAL_S:g} s")
        try:
            usage.send_last(client)
            _send_some(client, names, quotas, process)
            timeouts = 0
        except RedisUnavailableError as error:
            timeouts += 1
            if error.reason != "timeout" or timeouts == _MAX_TIMEOUTS_IN_A_ROW:
                raise


def _send_some(client: RedisClient, names: KeyNames, quotas: SharedQuotas, process: str) -> None:
    send_plans(client, names, quotas.unsent_plans)
    message = quotas.build_request(process, 1)
    if message is not None:
        [reply] = client.call([(COUNT, message.keys(names), message.arguments())])
        quotas.apply_reply(message, UsageReply.parse(reply, message))
