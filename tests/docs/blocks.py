"""What the code blocks of the documents need to run.

A page's blocks run in the order in which they stand, in one folder: Python as if it were pasted into one session, toml
as ``ezthrottle.toml`` for whoever reads that afterwards, bash as a script whose servers go on until the page ends. A
block that needs more is named in ``SPECIAL``, by a text that no other block of its page holds.
"""

import re
from dataclasses import dataclass
from typing import Final

from testsupport.helpers import ROOT

__all__ = [
    "LANGUAGES",
    "LOGINS",
    "MANUAL",
    "PAGES",
    "ROOT",
    "SERVER_PAGES",
    "SPECIAL",
    "Block",
    "Run",
    "blocks_of",
    "fenced",
    "recipe",
    "treatment",
]

LOGINS: Final = "examples/login/README.md"
ORGANISATIONS: Final = "examples/organisations/README.md"
PGBOUNCER: Final = "examples/pgbouncer/README.md"
MANUAL: Final = sorted(path.relative_to(ROOT).as_posix() for path in (ROOT / "README.md", *ROOT.glob("docs/**/*.md")))
PAGES: Final = [*MANUAL, LOGINS, ORGANISATIONS, PGBOUNCER]
SERVER_PAGES: Final = (
    "README.md",
    "docs/tutorial.md",
    "docs/testing.md",
    "docs/deploy.md",
)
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


# What a reader has whose framework is already there.
FASTAPI: Final = "from fastapi import Depends, FastAPI, Request\nfrom asking import *\napp = FastAPI()"
FLASK: Final = "from flask import Flask\nfrom asking import *\napp = Flask('shop')"
DJANGO: Final = "from mysite import *"
ACCOUNTS: Final = "from asking import *\naccounts = {'key-of-anna': 'anna'}"
PLANS: Final = """
from asking import *
from types import SimpleNamespace
from fastapi import FastAPI, Response
from starlette_ezthrottle import FairQueueMiddleware
accounts = {"key-of-anna": SimpleNamespace(id="anna", plan="pro")}
"""

EXPORTS_FOR_ANNA: Final = """
assert [200, 401] == [ask(app, "/export", x_api_key=key).status_code for key in ("key-of-anna", "made-up")]
assert paced(ask(app, "/export", x_api_key="key-of-anna"))
"""
FLASK_REJECTS: Final = """
queue.provider_of(app).pause("anna")
rejected = ask(app, "/export", x_api_key="key-of-anna")
assert {"limit": "paused", "retry_in": int(rejected.headers["retry-after"])} == rejected.json()
"""
# A middleware stack is built at the first request, so the page's handler needs a new one.
FASTAPI_REJECTS: Final = """
app.middleware_stack = None
provider.pause("anna")
rejection = ask(app, "/export", x_api_key="key-of-anna")
assert (429, {"limit": "paused"}) == (rejection.status_code, rejection.json())
assert int(rejection.headers["retry-after"]) > 0
provider.resume("anna")

def own_rejection():
    raise HTTPException(429, "mine")

app.get("/own")(own_rejection)
assert {"detail": "mine"} == ask(app, "/own").json()
"""
CORS_IS_OUTERMOST: Final = """
assert [CORSMiddleware, FairQueueMiddleware] == [entry.cls for entry in app.user_middleware]
"""
DJANGO_REJECTS: Final = """
from django.test import Client, override_settings
with override_settings(EZTHROTTLE={**EZTHROTTLE, "tiers": {"unverified": {"quota": "0/minute"}}}):
    rejection = Client().get("/")
assert (429, {"limit": "quota"}) == (rejection.status_code, rejection.json())
assert int(rejection.headers["retry-after"]) > 0
"""
# The page's settings, on a database that needs no server.
BEHIND_PGBOUNCER: Final = """
del DATABASES
serve(globals())
knows_users()
urlpatterns = []
"""
ORGANISATION_IS_THE_CUSTOMER: Final = """
from django.contrib.auth.models import User
from django.test import Client, override_settings
User.organisation_id = 7
with override_settings(MIDDLEWARE=[*MIDDLEWARE, "myapp.middleware.OrganisationMiddleware"]):
    client = Client()
    client.force_login(User.objects.get())
    assert "anna id:org-7" == client.get("/").text
"""
TOKEN_NAMES_THE_CUSTOMER: Final = """
from django.test import Client, override_settings
with override_settings(MIDDLEWARE=[*MIDDLEWARE, "myapp.tokens.TokenMiddleware"]):
    assert 401 == Client().get("/").status_code
    client = Client(headers={"Authorization": "Bearer token-of-anna"})
    client.get("/")
    assert client.get("/").text.endswith("id:org-7")
"""
DJANGO_VIEWS: Final = """
assert {"export": True, "ping": False} == site_of(export=export, ping=ping)
"""
PLAN_APPLIES: Final = """
app = FastAPI()
app.add_middleware(FairQueueMiddleware, tiers={"pro": {"quota": "2/day"}})
app.add_route("/", lambda request: authenticate(request) or Response())
assert [200, 200, 429] == [ask(app, x_api_key="key-of-anna").status_code for _ in range(3)]
"""
UNITS_ARE_CHARGED: Final = """
from asking import ask
from fastapi import FastAPI, Response
from ezthrottle_provider import ASGIFairQueue, Customer, Provider
provider = Provider(resolve=lambda key: Customer("acme"), tiers={"default": {"quota": "1000 tokens/day;1 signups/day"}})
for handler in (summarize, sign_up):
    app = FastAPI()
    app.add_route(f"/{handler.__name__}", lambda request: handler(request) or Response())
    queue = ASGIFairQueue(app, provider=provider)
    assert [200, 429] == [ask(queue, f"/{handler.__name__}", x_api_key="key").status_code for _ in range(2)]
"""
EXPORTS_DEPEND_ON_THE_PLAN: Final = """
from ezthrottle_provider import Customer
app = FastAPI()
app.add_route("/", lambda request: export(request) or Response())
tiers = {"free": {"quota": "1000/day;2 exports/hour"}, "pro": {"quota": "100 exports/hour"}}
queue = ASGIFairQueue(app, tiers=tiers, resolve=lambda key: Customer(key, tier=key))
assert [200] * 5 + [429] == [ask(queue, x_api_key=plan).status_code for plan in ["pro", "free"] * 3]
"""
EACH_MEMBER_HAS_A_QUOTA: Final = """
from types import SimpleNamespace
def view(request):
    search(request, SimpleNamespace(id=request.headers["x-api-key"], organisation_id="acme"))
    return Response()
app = FastAPI()
app.add_route("/", view)
queue = ASGIFairQueue(app, tiers={"default": {"quota": "150/day"}})
served = [sum(ask(queue, x_api_key=user).status_code == 200 for _ in range(105)) for user in ("anna", "ben")]
assert [100, 50] == served, served
"""
MOUNTED: Final = """
assert 200 == ask(app, "/-/queue/").status_code
assert "ezthrottle_inbound_slots" in ask(app, "/metrics").text
"""
GETS_A_REPORT: Final = "assert client.queue_and_wait('https://api.example.com/report', timeout=30).ok"
TASK_WORKERS: Final = """
from redis import Redis
from rq import Queue, SimpleWorker
Queue(connection=Redis()).enqueue("myapp.tasks.send_invoice", 17)
SimpleWorker.subscribe = lambda self: None  # to stop its thread for commands may take RQ a minute
SimpleWorker(["default"], connection=Redis()).work(burst=True)
with EZThrottle(config="ezthrottle.toml") as client:
    [job] = client.list()
    assert client.wait(job.job_id, 30).ok

import celery, dramatiq
assert job.job_id == celery.Celery().task(send_invoice).apply([17]).get()["job_id"]
assert job.job_id == dramatiq.actor(send_invoice)(17)["job_id"]
"""
ONLY_A_COMMIT_SUBMITS: Final = """
from types import SimpleNamespace
for number, is_rolled_back in ((1, True), (2, False)):
    with transaction.atomic():
        ship(SimpleNamespace(pk=number, user_id=7, save=lambda: None))
        transaction.set_rollback(is_rolled_back)
assert 1 == sum(job.user_id == "7" for job in client.list())
"""
CLIENTS_CALL: Final = """
assert [200, 200] == [one.get("https://api.example.com/report").status_code for one in (client, session)]

import anthropic, stripe
anthropic.Anthropic(api_key="...", http_client=anthropic.DefaultHttpxClient(transport=EZThrottleTransport()))
stripe.StripeClient("sk_test_...", http_client=stripe.RequestsClient(session=session))
"""
SIGNATURE_IS_CHECKED: Final = """
import hmac, time
now = int(time.time())
signed = {"X-EZThrottle-Signature": f"t={now},v1={hmac.digest(secret.encode(), b'%d.{}' % now, 'sha256').hex()}"}
assert [True, False] == [is_genuine(body, signed) for body in (b"{}", b"[]")]
"""
USAGE_IS_SHOWN: Final = """
ask(app, "/items")
assert [{"used": 1, "left": 99}] == ask(app, "/usage").json()
"""
WITH_A_QUOTA: Final = f"""
{FASTAPI}
from ezthrottle_provider import Provider, set_customer
from starlette_ezthrottle import FairQueueMiddleware
provider = Provider(tiers={{"default": {{"quota": "100/day"}}}}, exempt=["/usage"])
app.add_middleware(FairQueueMiddleware, provider=provider)

def authenticate(request: Request):
    set_customer(request, "acme")
    return "acme"

app.get("/items", dependencies=[Depends(authenticate)])(lambda: "tea")
"""
# Anna's rejected export is not billed. Ben's upgrade applies without a restart.
USAGE_IS_BILLED: Final = """
ezthrottle usage --csv --month "$(date -u +%Y-%m)" | grep -x '.*,id:anna,pro,2,0,0.0'
python - <<END
import psycopg
with psycopg.connect("host=127.0.0.1 user=postgres port=$DOCS_POSTGRES") as connection:
    connection.execute("UPDATE accounts SET plan = 'pro'")
END
until curl -i -H "Authorization: Bearer $(cat ben.token)" localhost:8000/items | grep q=100000; do sleep 0.2; done
test 401 = "$(curl --no-fail -o /dev/null -w '%{http_code}' -H 'Authorization: Bearer made-up' localhost:8000/items)"
"""

# One file for all servers of the page.
DEPLOYED_APP: Final = """
cat > app.py <<END
import sys
from ezthrottle_provider import ASGIFairQueue, WSGIFairQueue
from starlette.responses import PlainTextResponse
from werkzeug import Response

if "uvicorn" in sys.modules:
    app = ASGIFairQueue(PlainTextResponse("hello"), resolve="myapp.auth:customer")
else:
    app = WSGIFairQueue(Response("hello"))
END
"""
IS_SERVED: Final = "curl -i http://localhost:8000/ | grep -i x-ezthrottle-rps"
# Each container has a disk of its own.
IN_A_CONTAINER: Final = """
mkdir first second
export TMPDIR=$PWD/first EZTHROTTLE_USAGE_DB=first/usage.db
"""
TWO_CONTAINERS_ACT_AS_ONE: Final = """
TMPDIR=$PWD/second EZTHROTTLE_USAGE_DB=second/usage.db python -m uvicorn app:app --port 8080 &
second=$!
anna() { curl --no-fail -o /dev/null -w '%{http_code}' -H 'x-api-key: key-of-anna' "http://localhost:$1/"; }
until curl http://localhost:8080/; do sleep 0.2; done
test 200200 = "$(anna 8000; anna 8080)"
until ezthrottle usage --csv | grep ',id:anna,default,2,'; do sleep 0.2; done
ezthrottle pause anna | grep 'reached 2 '
sleep 2
test 429429 = "$(anna 8000; anna 8080)"
ezthrottle resume anna
kill "$second"
wait "$second" || true
rm -r second
ezthrottle usage --csv | grep ',id:anna,default,2,'
"""
UVICORN_HAS_ENDED: Final = 'while kill "$(cat "$DOCS_MACHINE/uvicorn.pid")"; do sleep 0.2; done'
# The dry run's config replaces the file, and a later section reloads gunicorn with its own.
GUNICORN_SERVES: Final = f"{IS_SERVED}; cp ezthrottle.toml gunicorn.toml"
WITH_REDIS_AGAIN: Final = "cp gunicorn.toml ezthrottle.toml"
# After the reload, a new worker has had its first request.
A_WORKER_SHARES: Final = """
sleep 2
until curl http://localhost:8000/ && ezthrottle status; do sleep 0.2; done
"""
DRY_MAKE: Final = f'make() {{ command make --dry-run -C "{ROOT}" "$@"; }}'
# Behind Ben's exports, each of her four requests would take seconds.
ANNA_DOES_NOT_WAIT: Final = """
test 4 = "$(grep -c '"done" in [01]\\.' responses)"
grep 'W056.*ben holds' "$DOCS_MACHINE"/server-*.log
test -z "$(grep -E '^W[0-9]+' "$DOCS_MACHINE"/server-*.log | grep -v W056)"
"""
RECORDED_CURL: Final = 'rm -f responses; curl() { command curl --no-fail "$@" | tee -a responses; }'
# The tutorial's first block has made the environment in a folder of its own.
IN_A_SECOND_TERMINAL: Final = f"ln -s shop/venv venv; unset EZTHROTTLE_SECRET REDIS_URL; {RECORDED_CURL}"

SPECIAL: Final[dict[tuple[str, str], Run]] = {
    ("README.md", "make demo"): Run(given=DRY_MAKE),
    ("README.md", "make loadtest"): Run(given=DRY_MAKE),
    ("README.md", "curl -Z "): Run(given=RECORDED_CURL, then=ANNA_DOES_NOT_WAIT),
    ("README.md", '"100/minute"'): Run(file="hello.py"),
    ("README.md", "hello:app"): Run(given=RECORDED_CURL, then='test 100 = "$(grep -o hello responses | wc -l)"'),
    ("README.md", "create_engine"): Run(file="app.py"),
    ("docs/client-guide.md", "def get("): Run(then="assert get('https://api.example.com/items', 'key').ok"),
    ("docs/customers.md", "def authenticate"): Run(given=PLANS, then=PLAN_APPLIES),
    ("docs/customers.md", "def customer"): Run(
        then="assert [Customer('anna', tier='pro'), None] == [customer(key) for key in ('key-of-anna', 'other')]"
    ),
    ("docs/customers.md", "def key_of"): Run(then="assert 'anna' == key_of([], {'query_string': b'api_key=anna'})"),
    ("docs/frameworks.md", "FastAPI()"): Run(given=ACCOUNTS, then=EXPORTS_FOR_ANNA),
    ("docs/frameworks.md", "refusal_of"): Run(then=FASTAPI_REJECTS),
    ("docs/frameworks.md", "app = Starlette()"): Run(then=CORS_IS_OUTERMOST),
    ("docs/frameworks.md", "def rejected(request, rejection)"): Run(file="myapp/views.py"),
    ("docs/frameworks.md", "on_refusal"): Run(then=DJANGO_REJECTS),
    ("docs/frameworks.md", "MIDDLEWARE +="): Run(given=DJANGO, then="serve(globals())\nknows_users()", alone=True),
    ("docs/frameworks.md", "@exempt"): Run(then=DJANGO_VIEWS),
    ("docs/frameworks.md", "get_asgi_application()"): Run(then="assert 200 == ask(application).status_code"),
    ("docs/frameworks.md", "Flask("): Run(given=ACCOUNTS, then=EXPORTS_FOR_ANNA + FLASK_REJECTS, alone=True),
    ("docs/frameworks.md", "WSGIFairQueue"): Run(
        given=f"{FASTAPI}\nasgi_app = app\n{FLASK}\nwsgi_app = app", then="verifies(asgi_app)\nverifies(wsgi_app)"
    ),
    ("docs/testing.md", "make loadtest"): Run(given=DRY_MAKE),
    ("docs/testing.md", "--app-dir"): Run(given=f'ln -s "{ROOT}" ../ezthrottle-provider'),
    (LOGINS, "LoginView"): Run(given=f"{DJANGO}\nserve(globals())"),
    ("docs/migrating.md", "@api_view"): Run(given=f"{DJANGO}\nserve(globals())"),
    ("docs/operate.md", "app.mount("): Run(given=FASTAPI, then=MOUNTED),
    ("docs/operate.md", "urlpatterns +="): Run(
        given=f"{DJANGO}\nserve(globals())\nurlpatterns = []",
        then="from django.http import HttpRequest\n"
        "body = urlpatterns[1].callback(HttpRequest()).content\n"
        "assert b'ezthrottle_inbound_slots' in body and b'customer=' not in body",
    ),
    ("docs/operate.md", "DispatcherMiddleware"): Run(
        given=f"{FLASK}\nfrom flask_ezthrottle import FairQueue\nqueue = FairQueue(app)", then=MOUNTED
    ),
    ("docs/outbound/calls.md", "async def get_report"): Run(
        then="import asyncio\nassert '/report' == asyncio.run(get_report())['path']"
    ),
    ("docs/outbound/calls.md", "session.mount"): Run(then=CLIENTS_CALL),
    ("docs/outbound/jobs.md", "def headers"): Run(then=f"{GETS_A_REPORT}\nassert tokens"),
    ("docs/outbound/jobs.md", "def send_invoice"): Run(file="myapp/tasks.py", then=TASK_WORKERS),
    ("docs/outbound/jobs.md", "ezthrottle.db.operator-key"): Run(given="mkdir server && cd server"),
    ("docs/outbound/jobs.md", "on_commit"): Run(given=f"{DJANGO}\nserve(globals())", then=ONLY_A_COMMIT_SUBMITS),
    ("docs/outbound/webhooks.md", "def is_genuine"): Run(then=SIGNATURE_IS_CHECKED),
    ("docs/outbound/webhooks.md", "old_webhook_secret"): Run(given=f"export OLD_WEBHOOK_SECRET={32 * 'o'}"),
    ("docs/outbound/workflows.md", "fallback_job="): Run(then="assert client.wait(job['job_id'], 30).ok"),
    (PGBOUNCER, "DATABASES"): Run(given=DJANGO, then=BEHIND_PGBOUNCER),
    (PGBOUNCER, "class Organisation"): Run(file="myapp/middleware.py", then=ORGANISATION_IS_THE_CUSTOMER),
    (PGBOUNCER, "class Token"): Run(file="myapp/tokens.py", then=TOKEN_NAMES_THE_CUSTOMER),
    ("docs/deploy.md", "uvicorn app:app --workers"): Run(given=DEPLOYED_APP, then=IS_SERVED),
    ("docs/deploy.md", "--host 0.0.0.0"): Run(given=IN_A_CONTAINER, then=TWO_CONTAINERS_ACT_AS_ONE),
    ("docs/deploy.md", "gunicorn app:app"): Run(given=UVICORN_HAS_ENDED, then=GUNICORN_SERVES),
    ("docs/deploy.md", "kill -HUP"): Run(given=WITH_REDIS_AGAIN),
    ("docs/deploy.md", "ezthrottle status"): Run(given=A_WORKER_SHARES),
    ("docs/tutorial.md", "class Account"): Run(file="database.py"),
    ("docs/tutorial.md", "FairQueueMiddleware"): Run(file="app.py"),
    ("docs/tutorial.md", "curl -i"): Run(given=RECORDED_CURL, then="grep 'q=1000;w=86400' responses"),
    ("docs/tutorial.md", "for attempt"): Run(given=RECORDED_CURL, then="xargs < responses | grep '200 200 429'"),
    ("docs/tutorial.md", "ezthrottle pause"): Run(given=IN_A_SECOND_TERMINAL, then="grep 429 responses"),
    ("docs/tutorial.md", "ezthrottle usage"): Run(given="unset EZTHROTTLE_SECRET", then=USAGE_IS_BILLED),
    ("docs/quotas.md", "def usage"): Run(given=WITH_A_QUOTA, then=USAGE_IS_SHOWN, alone=True),
    ("docs/quotas.md", "def search"): Run(then=EACH_MEMBER_HAS_A_QUOTA),
    ("docs/quotas.md", "def export"): Run(then=EXPORTS_DEPEND_ON_THE_PLAN),
    ("docs/quotas.md", "def summarize"): Run(then=UNITS_ARE_CHARGED),
    ("docs/reference/python.md", "def judge"): Run(then=GETS_A_REPORT),
    ("docs/reference/redis.md", "import Sentinel"): Run(then="provider.close()"),
    (ORGANISATIONS, "for user"): Run(given=RECORDED_CURL, then="xargs < responses | grep '200 200 429 200'"),
    ("docs/testing.md", "FakeClock"): Run(then="test_daily_quota()"),
}


def blocks_of(page: str, text: str) -> list[Block]:
    """Return the blocks of a page in the languages that run."""
    pattern = re.compile(r"^```(\w+)\n(.*?)^```$", flags=re.DOTALL | re.MULTILINE)
    return [
        Block(page, text.count("\n", 0, found.start(2)) + 1, found[1], found[2])
        for found in pattern.finditer(text)
        if found[1] in LANGUAGES
    ]


def recipe(page: str, text: str) -> str:
    """Return the only block of a page that has a text."""
    [code] = [block.code for block in blocks_of(page, (ROOT / page).read_text()) if text in block.code]
    return code


def fenced(*python: str, toml: str = "") -> str:
    """Return a page with a config, if there is one, and blocks of Python."""
    blocks = [("toml", toml), *(("python", code) for code in python)]
    return "".join(f"```{language}\n{code}\n```\n" for language, code in blocks if code)


def treatment(block: Block) -> Run:
    """Return how a block is to be treated."""
    for (page, text), special in SPECIAL.items():
        if page == block.page and text in block.code:
            return special
    return Run()
