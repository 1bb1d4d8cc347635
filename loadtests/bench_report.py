"""How long the usage report takes, whether it delays requests, and how much a year of usage takes in each store.

* **Time**: ``provider.report`` for a month in which each customer has sent on five days, for few and for ten times as
  many customers.
* **Delay**: the 99th percentile of a charge, 100 times a second, alone and while another process reads that report.
* **Size**: the file, or what Redis's memory has grown by, after customers have sent on each day of a year.
* **Backup**: ``ezthrottle backup`` of that file beside 100 charges a second, and the report after ``restore``.

    python -m loadtests.bench_report [--quick]
"""

import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from itertools import batched
from pathlib import Path
from statistics import quantiles
from tempfile import TemporaryDirectory
from typing import Final

from ezthrottle_provider import Provider
from ezthrottle_provider.ledger.steps import Step
from ezthrottle_provider.ledger.usage import REQUESTS, add_months, month_of, month_start
from ezthrottle_provider.scheduling import Caller, Limits
from loadtests.bench_ledger import Options, charge_calmly, in_processes
from loadtests.harness.reports import ANY_NOISE, Report
from loadtests.harness.runner import run
from testsupport.redis_servers import redis_server

__all__ = ["FULL", "QUICK", "Plan", "fill", "measure"]

_TIER: Final = {"quota": "1000/month", "overage": "allow", "overage_price": 0.002}
_DAY_S: Final = 86_400
_MAX_GROWTH: Final = 1.25  # of the time for each row
_MAX_P99_MS: Final = 5.0
_MAX_DELAY_MS: Final = 50.0
_BACKUP_WITHIN_S: Final = 20.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The customers in the large report, and those that send for a year."""

    customers: int
    daily: int


FULL = Plan(customers=100_000, daily=10_000)
QUICK = Plan(customers=10_000, daily=200)


def measure(plan: Plan) -> Report:
    """Run the three trials on each store."""
    columns = ("Store", "Few customers, s", "Many, s", "p99 alone, ms", "beside it", "A year, MB", "Bytes a day")
    report = Report("The usage report", *columns, max_noise=ANY_NOISE)
    month = add_months(month_of(time.time()), -1)
    days = [month_start(month) + 6 * _DAY_S * day for day in range(5)]
    for store in ("file", "Redis"):
        with TemporaryDirectory() as folder, redis_server() as server:
            options: Options = {"usage_db": f"{folder}/usage.db", "state_dir": folder, "tiers": {"default": _TIER}}
            if store == "Redis":
                options |= {"redis_url": server.url, "secret": "5e" * 16}

            fill(options, range(plan.customers // 10), days)
            [few_s] = in_processes((_time_report, options, month))
            fill(options, range(plan.customers // 10, plan.customers), days)
            [many_s] = in_processes((_time_report, options, month))
            [alone] = in_processes((charge_calmly, options, many_s, False))
            _, beside = in_processes((_time_report, options, month), (charge_calmly, options, many_s, False))

            options |= {"usage_db": f"{folder}/year.db", "namespace": "year"}
            before = int(server.info("memory")["used_memory"])
            fill(options, range(plan.daily), [time.time() - _DAY_S * day for day in range(365, 0, -1)])
            in_redis = int(server.info("memory")["used_memory"]) - before
            size = in_redis if store == "Redis" else Path(options["usage_db"]).stat().st_size
            if store == "file":
                _measure_backup(report, options)

        alone_ms, beside_ms = (1000 * quantiles(times, n=100)[-1] for times in (alone, beside))
        report.row(store, few_s, many_s, alone_ms, beside_ms, size / 1e6, round(size / plan.daily / 365))
        report.at_most(f"{store}: time for each row, with many ÷ with few", many_s / few_s / 10, 1.5, goal=_MAX_GROWTH)
        report.below(f"{store}: p99 of a charge beside the report, ms", beside_ms, _MAX_P99_MS)
    return report


def _measure_backup(report: Report, options: Options) -> None:
    file = Path(options["usage_db"])

    def command(*arguments: str, usage_db: Path = file) -> tuple[float, bytes]:
        settings = {"EZTHROTTLE_USAGE_DB": str(usage_db), "EZTHROTTLE_NAMESPACE": usage_db.stem}
        line = [Path(sys.executable).with_name("ezthrottle"), *arguments]
        began = time.perf_counter()
        done = subprocess.run(line, cwd=file.parent, env=os.environ | settings, capture_output=True, check=False)
        return time.perf_counter() - began, done.stdout

    [alone] = in_processes((charge_calmly, options, _BACKUP_WITHIN_S, False))
    with ThreadPoolExecutor(1) as thread:
        charging = thread.submit(in_processes, (charge_calmly, options, _BACKUP_WITHIN_S, False))
        time.sleep(3)
        backup_s, _ = command("backup", "copy.db")
        [beside] = charging.result()
    restore_s, _ = command("restore", "copy.db", usage_db=file.with_name("restored.db"))

    # The charges have other customers than the year.
    before, after = (
        [row for row in command("usage", "--csv", usage_db=path)[1].splitlines() if b"id:customer-" in row]
        for path in (file, file.with_name("restored.db"))
    )
    report.below("backup of a year, s", backup_s, _BACKUP_WITHIN_S - 3)
    report.figure("restore, s", f"{restore_s:.1f}")
    report.figure("slowest charge without the backup, ms", f"{1000 * max(alone):.1f}")
    report.below("slowest charge beside the backup, ms", 1000 * max(beside), _MAX_DELAY_MS)
    report.below("p99 of a charge beside the backup, ms", 1000 * quantiles(beside, n=100)[-1], _MAX_P99_MS)
    report.at_most(
        f"rows of {len(before):,} that differ after the restore", len({*before} ^ {*after}) + (not before), 0
    )


def fill(options: Options, customers: range, days: list[int] | list[float]) -> None:
    """Add the usage of whole days, as a worker does after an outage."""
    with closing(Provider(**options)) as provider:
        quotas = provider.runtime.accounting.require_quotas()
        quotas.storage.choose()
        tariff = quotas.configured.tariff_of(Caller("id:any", "", True, Limits(), tier="default"), ("", 1))
        for at in days:
            for part in batched(customers, 40, strict=False):
                rows = [tariff.row(f"id:customer-{number}", REQUESTS, 1 + number % 500, at) for number in part]
                quotas.ledger.apply_now(Step([], rows, "add"))
                quotas.ledger.note_work()


def _time_report(options: Options, month: str) -> float:
    with closing(Provider(**options)) as provider:
        began = time.perf_counter()
        rows = provider.report(month)
        took_s = time.perf_counter() - began
    assert any(row.amount for row in rows)
    return took_s


if __name__ == "__main__":
    run(measure, FULL, QUICK)
