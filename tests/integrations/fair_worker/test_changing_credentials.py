"""The dispatcher cannot know a credential that has just been renewed. Its customer gets no anonymous limit for that."""

import itertools

import pytest

from tests.integrations.fair_worker.servers import statuses
from testsupport.helpers import until

APPS = {"user": {"app": "django", "identify": "user"}, "set_customer": {"app": "flask", "env": {"NAMES": "1"}}}
NUMBERS = itertools.count()

each_app = pytest.mark.parametrize("app", APPS.values(), ids=APPS)


def send(server, path="/work", *, user="anna"):
    return server.send(path, cookie=f"login={next(NUMBERS)}", **({"x_user": user} if user else {}))


@each_app
def test_only_anonymous_requests_count_for_the_anonymous_rate(gunicorn, app):
    server = gunicorn("--workers", 2, tiers={"unverified": {"rps": 0.001}}, max_wait=1, **app)
    assert [200] * 20 == [statuses([send(server)])[0] for _ in range(20)]
    assert [429] * 3 == [statuses([send(server, user=None)])[0] for _ in range(6)][3:]


@each_app
def test_only_anonymous_requests_count_for_the_anonymous_concurrency(gunicorn, app):
    server = gunicorn("--threads", 8, tiers={"unverified": {"max_concurrent": 1}}, max_wait=60, reserve=False, **app)
    assert [200] == statuses([send(server)])
    users = [send(server, "/hold") for _ in range(4)]
    until(lambda: 4 == len(server.lines("holding")))
    server.release()
    assert [200] * 4 == statuses(users)
    until(lambda: 200 == server.get().status)

    for file in ("release", "holding"):
        (server.folder / file).unlink()
    made_up = [send(server, "/hold", user=None) for _ in range(4)]
    server.wait_for_waiting(3)
    server.release()
    assert [200] * 4 == statuses(made_up)
