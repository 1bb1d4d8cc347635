"""Jobs of every kind, submitted all the time through whoever takes them, and their expected results."""

import asyncio
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import count, cycle
from typing import Any, Final

import httpx
from aiohttp import web

from ezthrottle_provider import verify_webhook_signature
from testsupport.helpers import until
from testsupport.outbound.fake_api import API, Gcra, api
from testsupport.outbound.job_server import AS_OPERATOR

from .programs import TIMEOUT_S, Client

__all__ = ["CONFIG", "Traffic", "traffic"]

RPS: Final = 50.0
MOST: Final = 2
BURST: Final = 50

CONFIG: Final = """
[outbound]
store = "{url}"
namespace = "{namespace}"
encryption_key = "0123456789abcdef0123456789abcdef"
allow_private = true
rps = 50
webhook_rps = 1000
"""

_ROUND_S: Final = 0.1
_ROUNDS: Final = 4  # while something is waited for: a busy machine does not get more to do
_SLOW_S: Final = 0.3
_TOLERANCE_S: Final = 0.5  # as long as a busy machine may hold calls up, so that they arrive together


class _Strict:
    """An API that says how much it allows, and refuses what is more."""

    def __init__(self) -> None:
        self.pace = Gcra(RPS, _TOLERANCE_S)
        self._under_way = 0
        self.most = 0

    async def __call__(self, request: web.Request) -> web.Response:
        self._under_way += 1
        self.most = max(self.most, self._under_way)
        answer = await self.pace(request)
        answer.headers["X-EZTHROTTLE-RPS"] = str(RPS)
        answer.headers["X-EZTHROTTLE-MAX-CONCURRENT"] = str(MOST)
        await asyncio.sleep(0.005)  # so short that the pace binds, and not the limit
        self._under_way -= 1
        return answer


class Traffic:
    """Submits rounds of jobs, and knows which calls and webhooks each of them leads to."""

    def __init__(self, called: API, strict: API, receiver: API) -> None:
        self._apis = called, strict, receiver
        self._numbers = count()
        self.clients: Sequence[Client] = ()
        self.servers: list[str] = []
        self.results: dict[str, tuple[int, str]] = {}  # of each job: the status and the text that it ends with
        self._by_http: list[str] = []
        self.calls: Counter[str] = Counter()
        self.webhooks: Counter[str] = Counter()
        # httpx and uvicorn both keep an idle connection for 5 s, so the server may close one just as it is reused.
        self._http = httpx.Client(
            headers=AS_OPERATOR, timeout=TIMEOUT_S, verify=False, limits=httpx.Limits(max_keepalive_connections=0)
        )
        called.always = self._serve
        strict.always = self.strict = _Strict()

    def close(self) -> None:
        """Close the connections to servers."""
        self._http.close()

    def authorize(self, api_key: str) -> None:
        """Present a key to servers from now on."""
        self._http.headers["X-API-Key"] = api_key

    def until(self, found: Callable[[], Any]) -> None:
        """Submit jobs until something holds, the first ones at once."""
        rounds = iter(range(_ROUNDS))

        def go_on() -> None:
            if next(rounds, None) is not None:
                self.submit()
            time.sleep(_ROUND_S)

        until(found, go_on)

    def submit(self) -> None:
        """Submit a round of jobs."""
        number = next(self._numbers)
        first, *others = self.clients[number % len(self.clients) :] + self.clients[: number % len(self.clients)]
        self._submit(number, first, others)
        if self.servers:
            self._post(number)

    def submit_burst(self) -> None:
        """Have each client submit more for one API key than its API allows in a second."""
        for client in self.clients:
            paths = [f"/strict/{next(self._numbers)}" for _ in range(BURST)]
            key = {"Authorization": "Bearer one-key"}
            client.ask("submit_many", [{"url": self._apis[1].url + path, "headers": key} for path in paths])
            self.calls.update(paths)

    def _submit(self, number: int, client: Client, others: Sequence[Client]) -> None:
        url, _, receiver = (one.url for one in self._apis)
        key = {"Authorization": f"Bearer key-{number % 2}"}
        jobs = [
            {"url": f"{url}/plain/{number}", "headers": key, "user_id": f"user-{number % 3}"},
            {"url": f"{url}/slow/{number}", "headers": key, "user_id": f"user-{number % 3}", "priority": 7},
            {"url": f"{url}/shaky/{number}"},
            {"url": f"{url}/later/{number}", "retry_at": int(time.time() * 1000) + 1_000},
            {
                "url": f"{url}/down/{number}",
                "fallback_job": {"url": f"{url}/instead/{number}", "on_success": {"url": f"{url}/after/{number}"}},
            },
            {
                "url": f"{url}/order/{number}",
                "method": "POST",
                "body": {"order": number},
                "idempotent_key": f"order-{number}",
                "webhook_url": f"{receiver}/order/{number}",
            },
        ]
        ids = [accepted["job_id"] for accepted in client.ask("submit_many", jobs)]
        ends = [f"/{kind}/{number}" for kind in ("plain", "slow", "shaky", "later", "instead", "order")]
        self.results |= zip(ids, [(200, end) for end in ends], strict=True)
        self.calls.update([*ends, f"/shaky/{number}", f"/down/{number}", f"/after/{number}"])
        self.webhooks[f"/order/{number}"] += 1
        for other in others:
            again = other.ask("submit_many", jobs[5:6])
            assert [(ids[5], True)] == [(one["job_id"], one["duplicate"]) for one in again]

    def _post(self, number: int) -> None:
        """Submit a job to a server; to the next one with the same key when that one stops."""
        url, _, receiver = (one.url for one in self._apis)
        job = {
            "user_id": f"user-{number % 3}",
            "url": f"{url}/posted/{number}",
            "method": "POST",
            "webhook_url": f"{receiver}/posted/{number}",
            "idempotent_key": f"posted-{number}",
        }
        servers = cycle(self.servers[number % len(self.servers) :] + self.servers[: number % len(self.servers)])

        def accepted() -> httpx.Response | None:
            try:
                return self._http.post(f"{next(servers)}/jobs", json=job)
            except httpx.TransportError:
                return None

        answers: list[httpx.Response] = []
        until(lambda: answers.append(accepted()) or answers[-1] is not None)
        assert answers[-1].status_code in (200, 201), answers[-1].text
        job_id = answers[-1].json()["job_id"]
        self._by_http.append(job_id)
        self.results[job_id] = 200, f"/posted/{number}"
        self.calls[f"/posted/{number}"] += 1
        self.webhooks[f"/posted/{number}"] += 1

    async def _serve(self, request: web.Request) -> web.Response:
        kind = request.path.split("/")[1]
        tries = self._apis[0].paths.count(request.path)
        if kind == "slow":
            await asyncio.sleep(_SLOW_S)
        status = 404 if kind == "down" else 503 if kind == "shaky" and tries == 1 else 200
        return web.Response(status=status, text=request.path, headers={"X-EZTHROTTLE-RPS": "1000"})

    def settle(self, *, killed: bool = False) -> None:
        """Wait until every job has ended, and check that nothing was lost, doubled, or too fast.

        Where programs were ``killed`` the calls that they had under way may come twice.
        """
        until(lambda: self.clients[0].ask("waiting") == 0)
        called, strict, receiver = self._apis
        calls = Counter(called.paths + strict.paths)
        webhooks = Counter(receiver.paths)
        if killed:
            calls = calls & self.calls
            webhooks = webhooks & self.webhooks
        assert self.calls == calls
        assert self.webhooks == webhooks
        assert 0 == self.strict.pace.refused
        assert MOST >= self.strict.most

    def last_is_signed_with(self, secret: str) -> bool:
        """Tell whether the last webhook of a client's job is signed with a secret."""
        call = next(call for call in reversed(self._apis[2].calls) if call.path.startswith("/order"))
        return verify_webhook_signature(call.body, call.headers["X-EZThrottle-Signature"], secret)[0]

    def read(self) -> None:
        """Check that every client and server finds the result of every job."""
        expected = [[status, text, ""] for status, text in self.results.values()]
        for client in self.clients:
            assert expected == client.ask("results", list(self.results), TIMEOUT_S)
        for server in self.servers:
            for job_id in self._by_http:
                found = self._http.get(f"{server}/jobs/{job_id}").json()
                assert ("completed", *self.results[job_id]) == (
                    found["status"],
                    found["response_status"],
                    found["body"],
                )


@contextmanager
def traffic() -> Iterator[Traffic]:
    """Start the APIs that are called, and yield the record of their calls."""
    with api() as called, api() as strict, api() as receiver:
        made = Traffic(called, strict, receiver)
        try:
            yield made
        finally:
            made.close()
