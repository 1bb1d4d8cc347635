"""Runs the apps of ``customer_apps`` on one worker or three, in this process or in servers, and sends them requests."""

import itertools
import json
import uuid
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial

import httpx
from anyio.from_thread import start_blocking_portal

from testsupport.frameworks import customer_apps  # first: it configures Django

# isort: split
from django.contrib.sessions.backends.signed_cookies import SessionStore

from testsupport.frameworks.site_servers import served
from testsupport.helpers import until, unused_port
from testsupport.redis_servers import RedisServer
from testsupport.sharing.workers import with_long_timeouts

ADDRESS = "ip:127.0.0.1"
STABLE = ("bearer token", "fixed cookie", "token header")  # the credentials that are recognised without a setting
CREDENTIALS = (*STABLE, "new token", "changing cookie", "own header")

Send = Callable[..., httpx.Response]
Hosts = dict[str, Sequence[Send]]  # by interface: one for each worker

_APPS = customer_apps.__name__
_COMMANDS = {
    "wsgi": ["gunicorn", "--threads", "32", "--bind", "127.0.0.1:{port}", f"{_APPS}:for_server('wsgi')"],
    "asgi": ["uvicorn", "--port", "{port}", "--lifespan", "off", "--no-access-log", "--factory", f"{_APPS}:for_server"],
}


@contextmanager
def in_process() -> Iterator[Hosts]:
    def send_wsgi(method, url, headers):
        request = httpx.Request(method, f"http://test{url}", headers=headers)
        response = httpx.WSGITransport(customer_apps.wsgi).handle_request(request)
        response.read()
        return response

    async def send_asgi(method, url, headers):
        request = httpx.Request(method, f"http://test{url}", headers=headers)
        response = await httpx.ASGITransport(customer_apps.asgi).handle_async_request(request)
        await response.aread()
        return response

    with customer_apps.django_settings(), start_blocking_portal() as portal:
        yield {"wsgi": [send_wsgi] * 3, "asgi": [partial(portal.call, send_asgi)] * 3}


@contextmanager
def in_servers() -> Iterator[Hosts]:
    """Start three processes of each server. Each has its own port, so that requests reach all of them in turn."""
    with ExitStack() as stack:
        transport = stack.enter_context(httpx.HTTPTransport(limits=httpx.Limits(max_keepalive_connections=0)))

        def send(port, method, url, headers):
            response = transport.handle_request(httpx.Request(method, f"http://127.0.0.1:{port}{url}", headers=headers))
            response.read()
            return response

        yield {
            interface: [partial(send, stack.enter_context(served(command, unused_port())).port) for _ in range(3)]
            for interface, command in _COMMANDS.items()
        }


class Deployment:
    """A new app: one worker, or three that share ``redis``. Requests go to the workers in turn."""

    def __init__(
        self, hosts: Hosts, app: str, redis: RedisServer | None = None, *, has_fake_clock: bool = False, **options
    ) -> None:
        self.app = app
        options = {"max_concurrent": 32, "namespace": uuid.uuid4().hex, **options}
        if redis is not None:
            options = {"redis_url": with_long_timeouts(redis.url), "secret": "s" * 32, **options}
        self.size = 1 if redis is None else 3
        self._hosts = hosts[app.rpartition("/")[2]]
        self._descriptions = [
            json.dumps({"app": app, "options": options, "has_fake_clock": has_fake_clock, "number": number})
            for number in range(self.size)
        ]
        self._turns = itertools.count()
        self._nonces = itertools.count()
        self._sessions: dict[tuple[int, int], str] = {}

    def __enter__(self) -> Deployment:
        if self.size > 1:
            until(lambda: all(state["is_connected"] for state in self.control("start")))
        return self

    def __exit__(self, *error: object) -> None:
        self.control("release")
        self.control("close")
        for description in self._descriptions:
            customer_apps.WORKERS.pop(description, None)

    @property
    def workers(self) -> list[customer_apps.Worker]:
        """The workers, if they are in this process."""
        return [customer_apps.worker_of(description) for description in self._descriptions]

    @property
    def runs(self) -> int:
        """How often the body of a handler has begun."""
        return sum(state["runs"] for state in self.control())

    def send(self, url: str = "/work", headers: dict[str, str] | None = None, method: str = "GET") -> httpx.Response:
        return self._send(next(self._turns) % self.size, method, url, headers or {})

    def control(self, action: str = "state", account: str = "") -> list[dict]:
        return [self._send(number, "GET", f"/-/{action}?{account}", {}).json() for number in range(self.size)]

    def credential(self, kind: str, user: int, *, is_valid: bool = True) -> dict[str, str]:
        """Return the headers of a user's next request."""
        nonce = next(self._nonces) if kind in ("new token", "changing cookie") else 0
        token = f"{'valid' if is_valid else 'invented'}.{user}.{nonce}"
        if self.app.startswith("django/"):
            return {"cookie": f"sessionid={self._session(user, nonce) if is_valid else token}"}
        if "cookie" in kind:
            return {"cookie": f"example={token}"}
        if kind == "token header":
            return {"x-example-token": token}
        return {"x-example-login": token} if kind == "own header" else {"authorization": f"Bearer {token}"}

    def _session(self, user: int, nonce: int) -> str:
        session = SessionStore()
        session.update({"_auth_user_id": str(user), "_auth_user_backend": customer_apps.BACKEND, "nonce": nonce})
        session["_auth_user_hash"] = customer_apps.Backend().get_user(user).get_session_auth_hash()
        session.save()
        return self._sessions.setdefault((user, nonce), session.session_key)  # a cookie holds the time of signing

    def _send(self, number: int, method: str, url: str, headers: dict[str, str]) -> httpx.Response:
        return self._hosts[number](method, url, {**headers, "x-worker": self._descriptions[number]})
