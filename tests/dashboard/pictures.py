"""Takes the pictures of the manual in Chromium: ``python -m tests.dashboard.pictures``, about three minutes.

``quick-start``: the README's app, during its flood.

``shop``: four uvicorn workers share a Redis, with no limit set. They serve a shop's API, until a scraper floods it.
During the flood, gunicorn replaces the workers every 20 s.

With one of these names as its argument, it takes only those pictures.
"""

import asyncio
import os
import re
import signal
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import closing
from pathlib import Path
from typing import Any
from uuid import NAMESPACE_DNS, uuid5

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Mount, Route

from ezthrottle_provider import ASGIFairQueue, Customer, Provider
from tests.dashboard.browsers import browser, log_in
from testsupport.dashboard.clients import Site
from testsupport.dashboard.serving import TOKEN
from testsupport.helpers import ROOT, unused_port
from testsupport.launcher import Launched
from testsupport.redis_servers import redis_server

PICTURES = {
    "page.png": (1400, 960, "light"),
    "page-dark.png": (1400, 960, "dark"),
    "page-narrow.png": (400, 900, "light"),
    "page-narrow-dark.png": (400, 900, "dark"),
}
CUSTOMERS = {"Acme": 0.5, "Bluebird Travel": 0.7, "Corner Shop": 1.5, "Delta Mobile": 1.0}  # seconds between calls
START_S = 8.0
CALM_S = 50.0
RELOAD_EVERY_S = 20.0
RELOADS = 2
QUICK_START_FLOOD_S = 20.0


def create_app() -> ASGIFairQueue:
    """Return the app of one worker. Its database has four connections, of which the queue knows nothing."""
    database = asyncio.Semaphore(4)

    async def query(request: Request) -> Response:
        async with database:
            await asyncio.sleep(0.12 if request.url.path == "/reports" else 0.08)
        return Response()

    provider = Provider(
        resolve=lambda key: Customer(uuid5(NAMESPACE_DNS, key), name=key),
        redis_url=os.environ["PICTURES_REDIS"],
        namespace="shop",
        secret="a secret that only tests have",
    )
    routes = [Route(path, query) for path in ("/orders", "/reports", "/search")]
    return ASGIFairQueue(
        Starlette(routes=[Mount("/-/queue", provider.page(actions=True, token=TOKEN)), *routes]), provider=provider
    )


def stage(site: Site, server: subprocess.Popen) -> None:
    time.sleep(START_S)  # a connection stays with its worker, so all workers must be there
    for name, pause_s in CUSTOMERS.items():
        for path in ("/orders", "/reports", "/search"):
            site.call(name, pause_s=pause_s, connections=4, path=path)
    time.sleep(CALM_S)
    site.call("Price Scraper", pause_s=0.05, connections=120, path="/search")
    time.sleep(RELOAD_EVERY_S)
    for _ in range(RELOADS):
        server.send_signal(signal.SIGHUP)
        time.sleep(RELOAD_EVERY_S)


def take_pictures(chromium: Any, url: str) -> None:
    page = chromium.new_page(device_scale_factor=1.5)
    log_in(page, url)
    page.wait_for_selector("#live:visible")
    # All pictures show the same moment.
    page.evaluate("() => { const now = Date.now(); Date.now = () => now; window.fetch = () => new Promise(() => {}); }")
    for name, (width, height, scheme) in PICTURES.items():
        page.set_viewport_size({"width": width, "height": height})
        page.emulate_media(color_scheme=scheme)
        page.screenshot(path=ROOT / "docs" / "images" / name, animations="disabled")
        print(f"docs/images/{name}: {page.inner_text('h1')}")


def picture_shop() -> None:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    options = f"--bind 127.0.0.1:{port} --workers 4 --reuse-port --no-control-socket --log-level warning"
    app = "tests.dashboard.pictures:create_app()"
    gunicorn = f"-m gunicorn {options} --worker-class uvicorn_worker.UvicornWorker {app}".split()
    with (
        redis_server() as redis,
        subprocess.Popen(
            [sys.executable, *gunicorn], cwd=ROOT, env={**os.environ, "PICTURES_REDIS": redis.url}
        ) as server,
    ):
        try:
            with browser() as chromium, closing(Site(port)) as site:
                stage(site, server)
                take_pictures(chromium, site.page)
        finally:
            server.terminate()  # it stops its workers


def picture_quick_start() -> None:
    """Run the README's own app and commands. Anna goes on calling, so that she is in the table."""
    section = (ROOT / "README.md").read_text().partition("## Quick start")[2]
    app = re.findall(r"```python\n(.*?)```", section, re.DOTALL)[0]
    flood = re.findall(r"```bash\n(anna.*?)```", section, re.DOTALL)[0]
    [token] = re.findall(r'token="(.*?)"', app)
    port = unused_port()
    script = flood.replace("localhost:8000", f"127.0.0.1:{port}") + "while sleep 2; do anna; done"
    uvicorn = [sys.executable, "-m", "uvicorn", "app:app", "--no-access-log", "--port", port]

    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "app.py").write_text(app)
        with Launched(uvicorn, cwd=folder) as server, browser() as chromium:
            server.wait_for_port(port)
            page = chromium.new_page(device_scale_factor=1.5, viewport={"width": 1400, "height": 860})
            with Launched(["bash", "-c", script]):
                time.sleep(QUICK_START_FLOOD_S)
                log_in(page, f"http://127.0.0.1:{port}/-/queue/", token)
                page.wait_for_selector("#live:visible")
                page.screenshot(path=ROOT / "docs" / "images" / "quick-start.png", animations="disabled")
                print(f"docs/images/quick-start.png: {page.inner_text('h1')}")


SCENES = {"quick-start": picture_quick_start, "shop": picture_shop}

if __name__ == "__main__":
    for scene in sys.argv[1:] or SCENES:
        SCENES[scene]()
