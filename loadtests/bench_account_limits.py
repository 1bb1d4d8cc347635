"""Limits of accounts: an app and each of its users stay within their limits, and a heavy user holds up no light one.

Eight worker processes on one Redis call an API for 200 users, who have a new token for every other call. The API allows
the app 100 calls a second and each user 10, by GCRA with a tolerance of 50 ms. Twenty heavy users always have jobs
waiting, enough for twice the app's limit. Each of the 180 light users makes one call, at times spread over the trial. A
round in which every heavy user has a turn takes 0.2 s. The controls have no ``rps_total``, limits by token, an equal
part of the app's limit for each user, and one queue for all.

    python -m loadtests.bench_account_limits [--quick]
"""

import logging
import time
from contextlib import ExitStack
from dataclasses import dataclass
from math import inf
from typing import Any, Final, NamedTuple

from ezthrottle_provider import EZThrottle
from loadtests.harness.account_api import AccountAPI
from loadtests.harness.cores import awake
from loadtests.harness.reports import Report
from loadtests.harness.runner import run
from testsupport.outbound.workers import Workers
from testsupport.redis_servers import redis_server

__all__ = ["FULL", "QUICK", "Plan", "measure"]

_APP_RPS: Final = 100
_USER_RPS: Final = 10
_TOLERANCE_S: Final = 0.05
_PROCESSES: Final = 8
_HEAVY_USERS: Final = 20
_LIGHT_USERS: Final = 180
_CALLS_PER_TOKEN: Final = 2
_MAX_LIGHT_WAIT_S: Final = 0.5
_CONTROL_S: Final = 3.0
_LIMITS: Final = {"key_scope": "user", "rps": _USER_RPS, "rps_total": _APP_RPS}


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The duration of the trial."""

    seconds: float


FULL = Plan(seconds=30.0)
QUICK = Plan(seconds=8.0)


class _Trial(NamedTuple):
    api: AccountAPI
    used: float  # the share of the app's limit
    light_wait_s: float  # from submit to arrival, 99th percentile


def measure(plan: Plan) -> Report:
    """Run the trial and its controls."""
    report = Report("Limits of accounts")
    logging.disable(logging.WARNING)  # each client warns of a Redis without persistence
    trial = _call(_LIMITS, plan.seconds)
    no_total = _call({**_LIMITS, "rps_total": None}, _CONTROL_S).api
    by_token = _call({**_LIMITS, "key_scope": "key"}, _CONTROL_S).api
    equal_parts = _call({"key_scope": "user", "rps": _APP_RPS / (_HEAVY_USERS + _LIGHT_USERS)}, _CONTROL_S)
    one_queue = _call({"key_scope": "user", "rps": _APP_RPS}, _CONTROL_S, user_id="all")

    report.at_most("calls rejected for the app", trial.api.refused_for_app, 0, control=no_total.refused_for_app)
    report.at_most("calls rejected for a user", trial.api.refused_for_user, 0, control=by_token.refused_for_user)
    report.at_least("share of the app's limit used", trial.used, 0.95, control=equal_parts.used)
    report.at_most("a light user's wait, p99, s", trial.light_wait_s, _MAX_LIGHT_WAIT_S, control=one_queue.light_wait_s)
    return report


def _call(limits: dict[str, Any], seconds: float, *, user_id: str = "") -> _Trial:
    """Have the workers call under these limits. With a ``user_id``, all jobs are submitted under it."""
    api = AccountAPI(app_rps=_APP_RPS, user_rps=_USER_RPS, tolerance_s=_TOLERANCE_S)

    def job(user: str, number: int = 0) -> dict[str, Any]:
        token = f"{user}.{number // _CALLS_PER_TOKEN}"
        return {"url": api.url, "headers": {"Authorization": f"Bearer {token}"}, "user_id": user_id or user}

    with ExitStack() as stack:
        redis = stack.enter_context(redis_server(own=True))
        stack.enter_context(awake())
        stack.enter_context(api)
        options: dict[str, Any] = {"store": redis.url, "plaintext": True, "destinations": {"127.0.0.1": limits}}
        stack.enter_context(Workers(_PROCESSES, **options))
        client = stack.enter_context(EZThrottle(idle=True, allow_private=True, **options))
        numbers = range(int(_USER_RPS * seconds))
        client.submit_many([job(f"heavy-{user}", number) for user in range(_HEAVY_USERS) for number in numbers])

        began_at = time.time()
        submitted_at = {}
        for user in range(_LIGHT_USERS):
            time.sleep(max(0.0, began_at + seconds * user / _LIGHT_USERS - time.time()))
            submitted_at[f"light-{user}"] = time.time()
            client.submit_job(**job(f"light-{user}"))
        time.sleep(2 * _MAX_LIGHT_WAIT_S)
        ended_at = time.time()

    served = sum(began_at <= at < ended_at for at in api.arrivals)
    # A user who was never served has waited until the end.
    waits = sorted(min(ended_at, *api.by_user.get(user, [inf])) - at for user, at in submitted_at.items())
    return _Trial(api, served / (ended_at - began_at) / _APP_RPS, waits[int(0.99 * len(waits))])


if __name__ == "__main__":
    run(measure, FULL, QUICK)
