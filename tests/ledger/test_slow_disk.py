"""No request of a real server waits for the disk, and none longer than half a second for a locked file."""

import shutil
import sqlite3
import subprocess
import time
from contextlib import closing

import pytest

from tests.ledger.shops import Shop

pytestmark = [pytest.mark.slow, pytest.mark.timed]

SLOW_DISK = """
#include <sys/syscall.h>
#include <unistd.h>

static int slowly(long call, int file) {
    if (access("slow", F_OK) == 0) usleep(1500000);
    return syscall(call, file);
}
int fsync(int file) { return slowly(SYS_fsync, file); }
int fdatasync(int file) { return slowly(SYS_fdatasync, file); }
"""


def longest_s(shop, *, seconds, pause_s):
    """Return the time of the slowest request, and how many were sent."""
    times = []
    ends = time.monotonic() + seconds
    while (began := time.monotonic()) < ends:
        assert 200 == shop.post(shop.ports[0], "/orders", "acme")[0]
        times.append(time.monotonic() - began)
        time.sleep(pause_s)
    return max(times), len(times)


@pytest.mark.skipif(not shutil.which("cc"), reason="there is no C compiler")
@pytest.mark.parametrize("name", ["FastAPI on uvicorn", "Flask on gevent", "Django on FairWorker"])
def test_a_sync_of_one_and_a_half_seconds_delays_no_request(tmp_path, monkeypatch, name):
    (tmp_path / "slow.c").write_text(SLOW_DISK)
    subprocess.run(["cc", "-shared", "-fPIC", "-o", "slow.so", "slow.c"], cwd=tmp_path, check=True)
    monkeypatch.setenv("LD_PRELOAD", str(tmp_path / "slow.so"))

    with Shop(tmp_path, 'usage_db = "usage.db"', amount=1_000_000) as shop:
        shop.start(name, workers=2)
        shop.wait_for_workers(2)
        (tmp_path / "slow").touch()
        busy_s, busy = longest_s(shop, seconds=15, pause_s=0.005)
        quiet_s, quiet = longest_s(shop, seconds=25, pause_s=3.9)
        (tmp_path / "slow").unlink()

        print(f"{name}: {1000 * busy_s:.0f} ms among {busy} requests, {1000 * quiet_s:.0f} ms among {quiet}")
        assert max(busy_s, quiet_s) < 0.25
        assert busy + quiet == shop.report()["id:acme"]


@pytest.mark.parametrize("name", ["FastAPI on uvicorn", "Flask on gevent", "Django on FairWorker"])
def test_a_locked_file_delays_a_request_with_a_whole_plan_by_less_than_half_a_second(tmp_path, name):
    store = 'usage_db = "usage.db"\ntiers.default.rps = 1000\ntiers.default.max_concurrent = 5'
    with Shop(tmp_path, store, amount=1_000_000) as shop:
        shop.start(name, workers=1)
        longest_s(shop, seconds=1, pause_s=0.1)
        with closing(sqlite3.connect(tmp_path / "usage.db", isolation_level=None)) as other:
            other.execute("BEGIN IMMEDIATE")
            slowest_s, _ = longest_s(shop, seconds=4, pause_s=0.05)

        print(f"{name}: {1000 * slowest_s:.0f} ms")
        assert slowest_s < 0.5
