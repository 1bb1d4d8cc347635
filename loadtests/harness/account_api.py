"""An API with a limit for each user and one for the whole app, in a process of its own.

    with AccountAPI(app_rps=100, user_rps=5, tolerance_s=0.05) as api:
        ...  # GET api.url, with "Authorization: Bearer <user>.<anything>"
    api.arrivals, api.refused_for_app, api.refused_for_user

Both limits are GCRA, as in ``limited_api``. The user is known by the start of the token, so tokens may change.
"""

import asyncio
import json
import sys
from collections import defaultdict
from typing import Any

from .api_process import ApiProcess
from .limited_api import Limit, serve

__all__ = ["AccountAPI"]


class AccountAPI(ApiProcess):
    """Starts the API and, when the block ends, asks it what it saw. ``by_user`` has the times of the served calls."""

    def __init__(self, *, app_rps: float, user_rps: float, tolerance_s: float) -> None:
        super().__init__(app_rps=app_rps, user_rps=user_rps, tolerance_s=tolerance_s)
        self.arrivals: list[float] = []
        self.by_user: dict[str, list[float]] = {}
        self.refused_for_app = self.refused_for_user = 0


class _AccountLimits(Limit):
    caller_prefix = b"Authorization: Bearer "

    def __init__(self, app_rps: float, user_rps: float, tolerance_s: float) -> None:
        super().__init__(app_rps, tolerance_s, 0.0)
        self._users: defaultdict[str, Limit] = defaultdict(lambda: Limit(user_rps, tolerance_s, 0.0))

    def serves(self, now: float, caller: str) -> bool:
        user = caller.partition(".")[0]
        return self._users[user].serves(now, user) and super().serves(now, user)

    def report(self) -> dict[str, Any]:
        return {
            "arrivals": self.arrivals,
            "by_user": {user: limit.arrivals for user, limit in self._users.items()},
            "refused_for_app": self.refused,
            "refused_for_user": sum(limit.refused for limit in self._users.values()),
        }


if __name__ == "__main__":
    asyncio.run(serve(_AccountLimits(**json.loads(sys.argv[1]))))
