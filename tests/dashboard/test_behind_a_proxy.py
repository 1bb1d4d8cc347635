"""Behind a proxy that leaves no trace, every kind of server names its customers only to the holder of the token."""

import re
import shutil
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import httpx
import pytest

from testsupport.helpers import nginx_user, until, unused_port
from testsupport.outbound.fake_api import api
from testsupport.redis_servers import RedisServer
from testsupport.servers import EZTHROTTLE, create_key, listening

pytestmark = pytest.mark.slow

NAME = "acme-corp"

# HTTP/1.1 is the default since nginx 1.29.7.
NGINX = """daemon off; master_process off; pid nginx.pid; error_log stderr; events {}
http { access_log off; client_body_temp_path t; proxy_temp_path t; fastcgi_temp_path t; uwsgi_temp_path t;
  scgi_temp_path t; server { listen 127.0.0.1:%d; location / { proxy_pass %s; proxy_http_version 1.1; } } }"""

FLASK = f"""
from flask import Flask
from werkzeug.middleware.dispatcher import DispatcherMiddleware
from ezthrottle_provider import Customer
from ezthrottle_provider.metrics import MetricsApp
from flask_ezthrottle import FairQueue

app = Flask("shop")
app.add_url_rule("/work", "work", lambda: "done")
provider = FairQueue(app, resolve=lambda key: Customer("{NAME}")).provider_of(app)
app.wsgi_app = DispatcherMiddleware(app.wsgi_app, {{"/-/queue": provider.page(), "/metrics": MetricsApp(provider)}})
"""


class Servers(ExitStack):
    def __init__(self, folder: Path) -> None:
        super().__init__()
        self.folder = folder

    def start(self, *command: str) -> httpx.Client:
        """Start a server, and return a client that reaches it through nginx.

        Where nginx is not installed, the client connects directly, which looks the same to the server.
        """
        port = unused_port()
        words = [word.replace("PORT", str(port)) for word in command]
        server = self.enter_context(listening(self.folder, port, *words))
        # Killing gunicorn would leave its workers behind.
        self.callback(server.process.wait)
        self.callback(server.process.terminate)
        self.last_log = self.folder / f"{port}.log"

        if nginx := shutil.which("nginx"):
            port = unused_port()
            config = self.folder / f"{port}.conf"
            config.write_text(NGINX % (port, server.url))
            options = ("-p", self.folder, "-c", config, "-g", nginx_user(self.folder))
            server = self.enter_context(listening(self.folder, port, nginx, *options))
        return self.enter_context(httpx.Client(base_url=server.url, timeout=60))

    def check(self, client: httpx.Client, path: str, *, name: str = NAME, traffic=lambda: None) -> None:
        """Check that a path shows a name with the token that the log leads to, and not without it."""
        assert 200 == client.get(path).status_code
        token_file = re.findall(r"is in (\S+)", self.last_log.read_text())[0]
        token = Path(token_file).read_text().strip()
        until(lambda: name in client.get(path, headers={"authorization": f"Bearer {token}"}).text, traffic)

        for headers in ({}, {"authorization": "Bearer wrong"}):
            response = client.get(path, headers=headers)
            assert "waiting" in response.text
            assert name not in response.text
            assert token not in response.text + self.last_log.read_text()


@pytest.fixture
def servers(tmp_path: Path, state_dir: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Servers]:
    monkeypatch.delenv("EZTHROTTLE_PAGE_TOKEN")
    with Servers(tmp_path) as started:
        yield started


def test_a_gateway_names_customers_only_with_the_token(servers: Servers) -> None:
    key = create_key(servers.folder, NAME)
    upstream = servers.enter_context(api())
    client = servers.start(*EZTHROTTLE, "gateway", upstream.url, "--keys", "--port", "PORT")
    for path in ("/-/queue/", "/-/metrics"):
        servers.check(client, path, traffic=lambda: client.get("/work", headers={"x-api-key": key}))
        assert NAME not in client.get(path, headers={"authorization": f"Bearer {key}"}).text


def test_a_job_server_answers_only_with_the_key_that_it_has_made(servers: Servers, closed_url: str) -> None:
    client = servers.start(*EZTHROTTLE, "serve", "--port", "PORT")
    job = {"user_id": NAME, "url": closed_url, "method": "GET", "idempotent_key": "1"}
    assert [401] * 3 == [client.get(path).status_code for path in ("/client/jobs", "/-/queue/", "/metrics")]

    [key_file] = re.findall(r"is in (\S+)", servers.last_log.read_text())
    client.headers["authorization"] = "Bearer " + (servers.folder / key_file).read_text().strip()
    client.post("/jobs", json=job).raise_for_status()
    until(lambda: NAME in client.get("/-/queue/").text)


def test_an_app_and_the_page_command_name_customers_only_with_the_token(
    servers: Servers, store_server: RedisServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    def traffic() -> None:
        app.get("/work", headers={"x-api-key": "key"})

    monkeypatch.setenv("EZTHROTTLE_REDIS_URL", store_server.url)
    monkeypatch.setenv("EZTHROTTLE_NAMESPACE", store_server.fresh_namespace())
    monkeypatch.setenv("EZTHROTTLE_SECRET", "s" * 32)
    (servers.folder / "shop.py").write_text(FLASK)
    app = servers.start(sys.executable, *"-m gunicorn shop:app --workers 2 --threads 4 --bind 127.0.0.1:PORT".split())
    servers.check(app, "/-/queue/", traffic=traffic)
    servers.check(app, "/metrics", traffic=traffic)

    page = servers.start(*EZTHROTTLE, "page", "--port", "PORT")
    servers.check(page, "/", traffic=traffic)
