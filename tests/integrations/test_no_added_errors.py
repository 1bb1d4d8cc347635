"""A rejection, or a client that has left, is no error for the app's log, its error handlers or Sentry."""

import asyncio
from functools import partial
from http import HTTPStatus

import pytest
import sentry_sdk
from flask import Blueprint, Flask, got_request_exception, request
from sentry_sdk.transport import Transport
from werkzeug.exceptions import HTTPException

from ezthrottle_provider import ASGIFairQueue, WSGIFairQueue, set_customer
from ezthrottle_provider.errors import QuotaExceededError
from flask_ezthrottle import FairQueue
from testsupport.inbound.asgi_calls import Exchange, Handshake, Latch, turns

pytestmark = pytest.mark.unit

ONE_A_DAY = {"default": {"quota": "1/day"}}
HAS_LEFT = {"waitress.client_disconnected": lambda: True}


class NoTransport(Transport):
    def capture_envelope(self, envelope):
        pass


@pytest.fixture
def errors(caplog):
    """Return a function that lists what Sentry has got, and what was logged as an error."""
    reported = []

    def on_signal(sender, exception, **others):  # as Sentry's integration does, which cannot be removed again
        sentry_sdk.capture_exception(exception)

    client = sentry_sdk.Client(
        transport=NoTransport(),
        default_integrations=False,
        before_send=lambda event, hint: reported.append(repr(hint["exc_info"][1])),
    )
    with sentry_sdk.new_scope() as scope, got_request_exception.connected_to(on_signal):
        scope.set_client(client)
        yield lambda: reported + [record.getMessage() for record in caplog.records if record.levelname == "ERROR"]
    client.close()


def like_restx(app, api):
    def handle(error):
        got_request_exception.send(app, exception=error)
        is_http = isinstance(error, HTTPException)
        status = HTTPStatus(error.code or error.response.status_code) if is_http else HTTPStatus(500)
        if status >= 500:
            app.log_exception((type(error), error, error.__traceback__))
        return {"message": status.phrase}, status.value

    app.handle_user_exception = handle


def catch_all(app, api):
    @api.errorhandler(Exception)
    def handle(error):
        if isinstance(error, HTTPException):
            return {"message": HTTPStatus(error.code).phrase}, error.code
        app.logger.error("a crash")
        return "", 500


def trapping(app, api):
    app.config["TRAP_HTTP_EXCEPTIONS"] = True


def flask_app(extend, **options):
    """Return a function that sends a request and keeps its slot, and the provider."""
    app = Flask(__name__)
    queue = FairQueue(app, max_concurrent=1, **options)
    api = Blueprint("api", __name__)
    api.add_url_rule("/", "hello", lambda: "hello")
    api.add_url_rule("/named", "named", lambda: set_customer(request, "acme") or "hello")
    api.add_url_rule("/broken", "broken", lambda: 1 / 0)
    extend(app, api)
    app.register_blueprint(api)
    return app.test_client().get, queue.provider_of(app)


each_app = pytest.mark.parametrize("extend", [like_restx, catch_all, trapping])


class ApiLikeRestx:
    """It has a handler of the app's own for used-up quotas."""

    def __init__(self, app):
        self.error_handlers = {QuotaExceededError: lambda error: ({"upgrade": "/pricing"}, 402)}
        app.handle_user_exception = partial(self.route_error, app.handle_user_exception)

    def route_error(self, original, error):
        return self.error_handlers.get(type(error), original)(error)


def test_an_api_extensions_own_handler_for_used_up_quotas_is_called():
    app = Flask(__name__)
    FairQueue(app, tiers=ONE_A_DAY)
    app.post("/")(lambda: set_customer(request, "acme") or "hello")
    ApiLikeRestx(app)
    _, second = (app.test_client().post("/", headers={"x-api-key": key}, buffered=True) for key in "ab")
    assert {"upgrade": "/pricing"} == second.json


@each_app
def test_a_client_that_has_left_is_no_error_in_flask(errors, extend):
    get, _ = flask_app(extend)
    with get("/"):
        assert (499, []) == (get("/", environ_base=HAS_LEFT).status_code, errors())


@each_app
def test_a_rejection_by_the_queue_is_no_error_in_flask(errors, extend):
    get, provider = flask_app(extend, max_wait=0)
    with get("/"):
        assert 429 == get("/").status_code
    assert [] == errors()

    get, provider = flask_app(extend)
    with get("/"):
        provider.runtime.gate.drain()
        assert 503 == get("/").status_code
    assert [] == errors()


@each_app
def test_a_used_up_quota_is_no_error_in_flask(errors, extend):
    get, _ = flask_app(extend, tiers=ONE_A_DAY)
    first, second = (get("/named", headers={"x-api-key": key}, buffered=True) for key in "ab")
    assert (200, 429, []) == (first.status_code, second.status_code, errors())
    assert "retry-after" in second.headers
    assert (extend is not trapping) == ("message" in second.json)


@each_app
def test_control_a_crash_is_an_error_in_flask(errors, extend):
    get, _ = flask_app(extend)
    assert 500 == get("/broken", buffered=True).status_code
    assert errors()


@pytest.mark.parametrize("owner", ["app", "blueprint"])
def test_the_apps_own_handler_for_a_used_up_quota_is_called(owner):
    def extend(app, api):
        (app if owner == "app" else api).register_error_handler(QuotaExceededError, lambda error: ("own", 429))

    get, _ = flask_app(extend, tiers=ONE_A_DAY)
    assert ["hello", "own"] == [get("/named", headers={"x-api-key": key}, buffered=True).text for key in "ab"]


def test_a_used_up_quota_is_no_error_for_sentry_inside_the_middleware(errors):
    app = Flask(__name__)
    app.logger.disabled = True
    app.add_url_rule("/", "named", lambda: set_customer(request, "acme") or "hello")
    app.wsgi_app = WSGIFairQueue(app.wsgi_app, tiers=ONE_A_DAY)
    try:
        responses = [app.test_client().get("/", headers={"x-api-key": key}, buffered=True) for key in "ab"]
    finally:
        app.logger.disabled = False
    assert ([200, 429], []) == ([response.status_code for response in responses], errors())


@pytest.mark.parametrize("connection", [Exchange, Handshake])
@pytest.mark.parametrize("max_wait", [0, 10], ids=["rejected", "queued"])
async def test_a_client_that_has_left_is_no_error_under_asgi(connection, max_wait):
    latch = Latch()
    app = ASGIFairQueue(latch, max_concurrent=1, max_wait=max_wait, trust_keys=True)
    running = Exchange(key=b"anna").start(app)
    await turns()

    async def send(message):  # as uvicorn's implementations of WebSockets do
        if message["type"] == "websocket.http.response.start":
            HTTPStatus(message["status"])
        raise ConnectionResetError

    inbox = asyncio.Queue()
    scope = connection(key=b"ben").scope
    left = asyncio.ensure_future(app(scope, inbox.get, send))
    await turns()
    inbox.put_nowait({"type": f"{scope['type']}.disconnect"})
    latch.open()
    await asyncio.gather(running, left)
