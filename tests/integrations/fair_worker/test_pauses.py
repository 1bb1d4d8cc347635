"""The dispatcher rejects a paused customer at once, unless only the app can tell who has sent the request."""

import subprocess

import pytest

from tests.integrations.fair_worker.servers import response_of
from testsupport.helpers import until
from testsupport.servers import EZTHROTTLE


def command(server, *arguments):
    (server.folder / "commands.toml").write_text(f'[inbound]\nstate_dir = "{server.folder}"\n')
    options = {"cwd": server.folder, "check": True, "capture_output": True, "text": True}
    return subprocess.run([*EZTHROTTLE, *arguments, "--config", "commands.toml"], **options).stdout


@pytest.mark.parametrize(("app", "options"), [("flask", {}), ("django", {}), ("django", {"identify": "user"})])
def test_the_requests_of_a_paused_customer_wait_for_no_slot(gunicorn, app, options):
    server = gunicorn(app=app, env={"NAMES": "1"}, max_wait=20, **options)
    assert [200, 200] == [server.get("/work?s=0.3", key).status for key in ("acme", "holder")]
    assert "Warning" not in command(server, "pause", "acme")
    until(lambda: 429 == server.get(key="acme").status)

    server.hold()
    flood = [server.send(key="acme") for _ in range(10)]
    # With identify = "user", one request may queue as a probe.
    rejections = [response_of(client) for client in flood[1:]]
    assert [(429, "paused")] * 9 == [(one.status, one.json()["limit"]) for one in rejections]
    assert server.lines("waiting") in (["0"], ["1"])
    server.release()
    assert 429 == response_of(flood[0]).status

    command(server, "resume", "acme")
    until(lambda: 200 == server.get(key="acme").status)


def test_another_user_behind_the_cookie_of_a_paused_one_is_served(gunicorn):
    server = gunicorn(app="django", env={"NAMES": "1"}, identify="user")
    assert 200 == server.get(cookie="sessionid=one", x_user="acme").status
    command(server, "pause", "acme")
    until(lambda: 429 == server.get(cookie="sessionid=one", x_user="acme").status)

    until(lambda: 200 == server.get(cookie="sessionid=one", x_user="ben").status)
    server.wait_for_reports()
    assert [200] * 5 == [server.get(cookie="sessionid=one", x_user="ben").status for _ in range(5)]


def test_a_dry_run_rejects_no_paused_customer(gunicorn):
    server = gunicorn(env={"NAMES": "1"}, enforce=False)
    assert 200 == server.get(key="acme").status
    command(server, "pause", "acme")
    until(lambda: 200 == server.get(key="acme").status and "would have rejected" in server.log)
    assert [200] * 3 == [server.get(key="acme").status for _ in range(3)]
