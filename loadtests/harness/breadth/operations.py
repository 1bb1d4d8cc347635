"""How long an operator waits for a command or a page, while an app with 100,000 stored customers runs."""

import os
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from itertools import batched
from pathlib import Path
from random import Random
from statistics import median
from typing import Final

import httpx

from ezthrottle_provider import Customer
from ezthrottle_provider.cli.common.config import load_app_config
from ezthrottle_provider.cli.common.customers import open_roster
from ezthrottle_provider.roster.records import Profile
from loadtests.bench_report import fill
from loadtests.harness.limiters.setups import Store
from testsupport.dashboard.deployments import Deployment
from testsupport.dashboard.serving import LOGGED_IN
from testsupport.redis_servers import redis_server

from .timing import ROUNDS, Row

_CUSTOMERS: Final = 100_000
_COMMAND_S: Final = 1.0
_PAGE_S: Final = 0.1


def rows(store: Store, random: Random) -> Iterator[Row]:
    with ExitStack() as stack:
        redis_url = stack.enter_context(redis_server(own=True)).url if store == "Redis" else ""
        shop = stack.enter_context(closing(Deployment(Path.cwd(), redis_url, EZTHROTTLE_USAGE_DB="usage.db")))
        shop.start()
        _fill(shop, random)
        client = stack.enter_context(httpx.Client(base_url=shop.pages[0], headers=LOGGED_IN))

        def customer() -> str:
            id_ = f"customer-{random.randrange(_CUSTOMERS)}"
            shop.get("/items", id_)
            return id_

        def command(*words: str) -> None:
            shop.command(*words).check_returncode()

        commands = {
            "forget": lambda: command("forget", customer()),
            "pause": lambda: command("pause", customer()),
            "status": lambda: command("status"),
            "usage CUSTOMER": lambda: command("usage", customer()),
        }
        for name, run in commands.items():
            yield Row(f"ezthrottle {name}, until it ends", _wait_s(run), _COMMAND_S, "a second", 1.0)

        pages = {
            "the overview": lambda: "",
            "a search": lambda: f"customers?q=firm+{random.randrange(100)}",
            "a customer's page": lambda: f"customer?name=id:{customer()}",
        }
        for name, path in pages.items():
            wait_s = _wait_s(lambda path=path: client.get(path()).raise_for_status())
            yield Row(f"{name}, until it is there", wait_s, _PAGE_S, "100 ms", 1.0)


def _fill(shop: Deployment, random: Random) -> None:
    options = shop.process_options()
    os.environ.update(options["env"])
    os.chdir(options["cwd"])
    config, shared = load_app_config(None, None, None)
    fill({}, range(_CUSTOMERS), [time.time() - 60])
    with open_roster(config, shared) as roster:
        for numbers in batched(range(_CUSTOMERS), 500, strict=False):
            customers = [Customer(f"customer-{number}", name=f"Firm {random.randrange(10**6)}") for number in numbers]
            roster.save_profiles([Profile.of(customer, is_stated=True) for customer in customers])


def _wait_s(function: Callable[[], object]) -> float:
    waits = []
    for _ in range(ROUNDS):
        began = time.perf_counter()
        function()
        waits.append(time.perf_counter() - began)
    return median(waits)
