"""What the code blocks of the documents need to run, and which of them cannot.

A page's blocks run in the order in which they stand, in one folder: Python as if it were pasted into one session, toml
as ``ezthrottle.toml`` for whoever reads that afterwards, bash as a script whose servers go on until the page ends. A
block that needs more is named in ``SPECIAL``, by a text that no other block of its page holds.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final

from tests.helpers import ROOT

__all__ = ["LANGUAGES", "PAGES", "ROOT", "SERVER_PAGES", "SPECIAL", "Block", "Run", "Skip", "blocks_of", "treatment"]

PAGES: Final = sorted(path.relative_to(ROOT).as_posix() for path in (ROOT / "README.md", *ROOT.glob("docs/*.md")))
SERVER_PAGES: Final = ("README.md", "docs/production.md", "docs/server.md", "docs/workers.md")
LANGUAGES: Final = ("python", "toml", "bash")


@dataclass(frozen=True, slots=True)
class Block:
    """One fenced block of a page, and the line on which its code begins."""

    page: str
    line: int
    language: str
    code: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Run:
    """Run a block: ``given`` is what a reader has before it, ``then`` says what must be true afterwards.

    Both are Python, or bash around a bash block. ``alone``: it is an example by itself, and begins a new session.
    ``file``: a reader saves it under this name, too.
    """

    given: str = ""
    then: str = ""
    alone: bool = False
    file: str = ""


@dataclass(frozen=True, slots=True)
class Skip:
    """Do not run a block, for this reason."""

    reason: str


# What a reader has whose framework is already there.
FASTAPI: Final = "from fastapi import Depends, FastAPI, Request\nfrom asking import *\napp = FastAPI()"
FLASK: Final = "from flask import Flask\nfrom asking import *\napp = Flask('shop')"
DJANGO: Final = "from mysite import *"

DJANGO_CUSTOMER: Final = """
assert "staff" == customer("anna").tier
assert customer("nobody") is None
"""
DJANGO_VIEWS: Final = """
assert {"export": True, "events": True, "ping": False} == site_of(export=export, events=events, ping=ping)
"""
FLASK_CUSTOMERS: Final = """
app.secret_key = "for tests"
app.config["ACCOUNTS"] = {"key": {"id": "acme", "plan": "pro"}}
with app.test_request_context():
    session["account"] = "acme"
    assert "acme" == account([], {})
    assert [Customer("acme", tier="pro"), None] == [customer(key) for key in ("key", "other")]
"""
FLASK_VIEWS: Final = """
from asking import ask, paced, verifies
verifies(app)
answers = {path: ask(app, path) for path in ("/export", "/events", "/ping")}
assert ["rows", "event", "pong"] == [answer.text for answer in answers.values()]
assert [True, True, False] == [paced(answer) for answer in answers.values()]
provider = queue.provider_of(app)
assert 8 == provider.config.max_concurrent
provider.update(max_concurrent=1, max_wait=0)
kept, refused = (app.test_client().get("/export") for _ in range(2))
assert refused.headers["retry-after"] == str(refused.json["try_again_in_s"])
"""
FASTAPI_ROUTES: Final = """
from starlette_ezthrottle import FairQueueMiddleware
app.add_middleware(FairQueueMiddleware)
assert ["event", True] == [(answer := ask(app, "/events")).text, paced(answer)]
assert {"rows": 10_000} == ask(app, "/export").json()
"""
STARLETTE_USERS: Final = """
from asking import more_slots
from starlette.routing import Route
from starlette.responses import PlainTextResponse
from starlette.testclient import TestClient


def log_in(request):
    request.session["user"] = "anna"
    return PlainTextResponse("hello")


app.routes.append(Route("/login", log_in))
client, stranger = TestClient(app), TestClient(app, client=("192.0.2.7", 50_000))
client.get("/login")
more_slots(client.get("/"), stranger.get("/"))
"""

CLIENT_CERTIFICATE: Final = """
import pathlib, shutil, tempfile
from ezthrottle_provider.testing.certificates import Certificate
made = Certificate.make(pathlib.Path(tempfile.mkdtemp(dir=".")))
shutil.copy(made.certificate, "client.pem"), shutil.copy(made.key, "client.key")
"""
TASK_WORKERS: Final = """
from rq import SimpleWorker
SimpleWorker.subscribe = lambda self: None  # to stop its thread for commands may take RQ a minute
SimpleWorker(["default"], connection=Redis()).work(burst=True)
with EZThrottle(config="ezthrottle.toml") as client:
    [job] = client.list()
    assert client.wait(job.job_id, 30).ok
worker = dramatiq.Worker(dramatiq.get_broker(), worker_timeout=100)
worker.start()
dramatiq.get_broker().join("default", timeout=30_000)
worker.stop()
assert job.job_id == send_invoice(17)["job_id"]
"""

SERVES_METRICS: Final = "assert 'ezthrottle_inbound_slots' in ask(app, '/metrics').text"

# One file for both servers of the page.
PRODUCTION_APP: Final = """
cat > app.py <<END
import sys
from ezthrottle_provider import ASGIFairQueue, WSGIFairQueue
from starlette.responses import PlainTextResponse
from werkzeug import Response

if "gunicorn.arbiter" in sys.modules:
    app = WSGIFairQueue(Response("hello"), config="ezthrottle.toml")
else:
    app = ASGIFairQueue(PlainTextResponse("hello"), config="ezthrottle.toml")
END
"""
UVICORN_HAS_ENDED: Final = 'while kill "$(cat "$DOCS_MACHINE/uvicorn.pid")"; do sleep 0.2; done'
# After the reload, a new worker has had its first request.
A_WORKER_SHARES: Final = """
sleep 2
until curl http://localhost:8000/ && ezthrottle status; do sleep 0.2; done
"""

SPECIAL: Final[dict[tuple[str, str], Run | Skip]] = {
    ("README.md", "PlainTextResponse"): Run(file="app.py"),
    ("README.md", "FairQueueMiddleware, resolve="): Run(given=FASTAPI, then="verifies(app)", alone=True),
    ("README.md", "MIDDLEWARE +="): Run(given=DJANGO, then="verifies(serve(globals()))", alone=True),
    ("README.md", "FairQueue(app"): Run(given=FLASK, then="verifies(app)", alone=True),
    ("docs/coming-from.md", "throttle_classes([FivePerMinute])"): Run(given="from mysite import *\nserve(globals())"),
    ("docs/django.md", '"resolve": "myapp.auth:customer"'): Run(given=DJANGO, then="verifies(serve(globals()))"),
    ("docs/django.md", '"corsheaders"'): Run(given=DJANGO, then="serve(globals())\nknows_users()", alone=True),
    ("docs/django.md", "get_user_model()"): Run(then=DJANGO_CUSTOMER),
    ("docs/django.md", "def export(request)"): Run(then=DJANGO_VIEWS),
    ("docs/django.md", "get_asgi_application()"): Run(then="assert 200 == ask(application).status_code"),
    ("docs/django.md", "class PaceTest"): Run(then="passes(PaceTest)"),
    ("docs/flask.md", "def account("): Run(then=FLASK_CUSTOMERS),
    ("docs/flask.md", "errorhandler(429)"): Run(then=FLASK_VIEWS),
    ("docs/flask.md", "FakeClock"): Run(then="test_a_customer_has_one_request_a_second()"),
    ("docs/outbound.md", "load_cert_chain"): Run(given=CLIENT_CERTIFICATE),
    ("docs/task-queues.md", "import Celery"): Run(then="assert '/report' == fetch_report.apply().get()['path']"),
    ("docs/task-queues.md", "def send_invoice"): Run(file="myapp/tasks.py"),
    ("docs/task-queues.md", "import dramatiq"): Run(then=TASK_WORKERS),
    ("docs/task-queues.md", "def hourly"): Run(then="assert 'duplicate' in [*hourly(), *hourly(), *hourly()]"),
    ("docs/page.md", "app.mount("): Run(
        given=FASTAPI, then="verifies(app)\nassert 200 == ask(app, '/-/queue/').status_code", alone=True
    ),
    ("docs/page.md", "urlpatterns +="): Run(given="urlpatterns = []", then="assert 1 == len(urlpatterns)", alone=True),
    ("docs/page.md", "DispatcherMiddleware"): Run(
        given=f"{FLASK}\nfrom flask_ezthrottle import FairQueue\nqueue = FairQueue(app, trust_keys=True)",
        then="assert 200 == ask(app, '/-/queue/').status_code",
        alone=True,
    ),
    ("docs/server.md", "from ezthrottle import"): Skip("the published client is somebody else's package"),
    ("docs/sharing.md", "import Sentinel"): Run(then="provider.close()"),
    ("docs/starlette.md", "app = FastAPI()\napp.add_middleware(\n    FairQueueMiddleware"): Run(
        then="from asking import verifies\nverifies(app)"
    ),
    ("docs/starlette.md", "BySession"): Run(then=STARLETTE_USERS),
    ("docs/starlette.md", "dependencies="): Run(given=FASTAPI, then=FASTAPI_ROUTES, alone=True),
    ("docs/starlette.md", 'exempt=["/status"]'): Run(
        given=f"{FASTAPI}\nfrom starlette_ezthrottle import FairQueueMiddleware",
        then="verifies(app)\nassert not paced(ask(app, '/status'))",
        alone=True,
    ),
    ("docs/starlette.md", "FakeClock"): Run(then="test_a_customer_has_one_request_a_second()"),
    ("docs/provider.md", "WSGIFairQueue"): Run(
        given=f"{FASTAPI}\nasgi_app = app\n{FLASK}\nwsgi_app = app",
        then="verifies(asgi_app)\nverifies(wsgi_app)",
    ),
    ("docs/production.md", "openssl rand"): Run(given=PRODUCTION_APP),
    ("docs/production.md", "gunicorn app:app"): Run(given=UVICORN_HAS_ENDED),
    ("docs/production.md", "ezthrottle status"): Run(given=A_WORKER_SHARES),
    ("docs/operating.md", "provider=provider"): Run(given=FASTAPI),
    ("docs/operating.md", "MetricsApp(provider)"): Run(given="app = FastAPI()", then=SERVES_METRICS),
    ("docs/flask.md", "MetricsApp("): Run(
        given=f"{FLASK}\nfrom flask_ezthrottle import FairQueue\nqueue = FairQueue(app)",
        then=SERVES_METRICS,
        alone=True,
    ),
    ("docs/django.md", "metrics_view()"): Run(
        given="urlpatterns = []", then="assert b'ezthrottle_inbound_slots' in urlpatterns[0].callback(None).content"
    ),
    ("docs/quotas.md", "provider.credit("): Run(
        given="from ezthrottle_provider import Provider\n"
        "quotas = ['9/hour', '9 tokens/hour']\n"
        "provider = Provider(tiers={'default': {'quota': quotas}}, routes=[{'path': '/login', 'quota': '5/hour'}])"
    ),
}


def blocks_of(page: str, text: str) -> list[Block]:
    """Return the blocks of a page in the languages that run."""
    fenced = re.compile(r"^```(\w+)\n(.*?)^```$", flags=re.DOTALL | re.MULTILINE)
    return [
        Block(page, text.count("\n", 0, found.start(2)) + 1, found[1], found[2])
        for found in fenced.finditer(text)
        if found[1] in LANGUAGES
    ]


def treatment(block: Block) -> Run | Skip:
    """Return how a block is to be treated."""
    for (page, text), special in SPECIAL.items():
        if page == block.page and text in block.code:
            return special
    return Run()
