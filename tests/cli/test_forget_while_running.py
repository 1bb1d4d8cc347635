"""``forget`` does not wait long, yet the running processes store nothing of the customer afterwards."""

import time
from contextlib import closing

import pytest

from testsupport.dashboard.deployments import Deployment

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("has_redis", [False, True])
def test_a_customer_that_has_just_sent_requests_is_gone_and_starts_anew(has_redis, tmp_path, request):
    redis_url = request.getfixturevalue("own_server").url if has_redis else ""
    with closing(Deployment(tmp_path, redis_url)) as shop:
        shop.start()
        assert [200] * 5 + [429] * 3 == [shop.get("/items", "anna").status_code for _ in range(8)]
        assert 0 == shop.command("forget", "anna").returncode

        # Each process has stored all that it had by now.
        time.sleep(2.0)
        assert "no customer has the id or the name" in shop.command("usage", "anna").stdout
        assert [200] * 5 + [429] == [shop.get("/items", "anna").status_code for _ in range(6)]
