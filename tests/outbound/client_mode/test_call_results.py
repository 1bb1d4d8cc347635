"""``Throttle.call`` reads successes too: generators, usage and errors in a 200. It tells keys and functions apart."""

import asyncio
import inspect
import json
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import wraps
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import trio
from pydantic import SecretBytes, SecretStr

from ezthrottle_provider import Throttle
from ezthrottle_provider.errors import TurnTimeoutError
from ezthrottle_provider.outbound.client_mode import adapters

pytestmark = pytest.mark.usefixtures("short_backoff")

HOST = "api.example.com"
DESTINATIONS = {HOST: {"rps": 1_000, "budget": ["100 tokens/day"]}}
THROTTLED = {"errors": [{"message": "Throttled", "extensions": {"code": "THROTTLED"}}]}


class BusyError(Exception):
    status_code = 429
    headers = {"Retry-After": "0"}  # noqa: RUF012


@pytest.fixture
def throttle() -> Throttle:
    adapters._pacers.clear()
    return Throttle(max_wait=10, repeatable=True, destinations=DESTINATIONS)


class Api:
    """Rejects its first request."""

    def __init__(self):
        self.requests = 0
        self.open_streams = 0

    def request(self):
        self.requests += 1
        if self.requests == 1:
            raise BusyError
        return "served"

    async def request_async(self):
        return self.request()

    def stream(self):
        self.request()
        self.open_streams += 1
        try:
            yield (yield "first")
        except KeyError:
            yield "caught"
        finally:
            self.open_streams -= 1
        return "end"

    async def stream_async(self):
        self.request()
        self.open_streams += 1
        try:
            yield (yield "first")
        except KeyError:
            yield "caught"
        finally:
            self.open_streams -= 1


def test_a_generator_starts_in_its_turn_and_stays_a_generator(throttle):
    api = Api()
    stream = throttle.call(HOST, api.stream)
    assert (2, True) == (api.requests, inspect.isgenerator(stream))
    assert ["first", "sent", "caught"] == [next(stream), stream.send("sent"), stream.throw(KeyError())]
    with pytest.raises(StopIteration, match="end"):
        next(stream)


def test_closing_an_unread_generator_closes_the_original(throttle):
    api = Api()
    stream = throttle.wrap(HOST)(api.stream)()
    assert 1 == api.open_streams
    stream.close()
    assert 0 == api.open_streams


def test_a_generator_raises_and_ends_where_the_caller_iterates(throttle):
    failing = throttle.call(HOST, lambda: (1 / zero for zero in [0]))
    with pytest.raises(ZeroDivisionError):
        next(failing)
    assert [] == list(throttle.call(HOST, lambda: (item for item in ())))


@pytest.mark.parametrize("way", ["call", "call_async", "awaited", "wrap", "wrap plain"])
async def test_an_async_generator_starts_in_its_turn(way, throttle):
    api = Api()

    async def open_stream():
        return api.stream_async()

    stream = {
        "call": lambda: throttle.call(HOST, api.stream_async, cost={"tokens": 60}),
        "call_async": lambda: throttle.call_async(HOST, api.stream_async),
        "awaited": lambda: throttle.call_async(HOST, open_stream),
        "wrap": throttle.wrap(HOST)(api.stream_async),
        "wrap plain": throttle.wrap(HOST)(lambda: api.stream_async()),
    }[way]()
    stream = await stream if inspect.isawaitable(stream) else stream
    assert ["first", "sent"] == [await anext(stream), await stream.asend("sent")]
    assert "caught" == await stream.athrow(KeyError())
    await stream.aclose()
    assert (2, 0) == (api.requests, api.open_streams)


@pytest.mark.parametrize("kind", [dict, SimpleNamespace])
def test_a_row_with_a_status_is_no_response(kind, throttle):
    rows = [kind(status=429, headers={"Retry-After": "600"}), kind(status=200, headers={})]
    assert rows == list(throttle.call(HOST, lambda: (row for row in rows)))
    assert "served" == throttle.call(HOST, lambda: "served")


def test_a_wrapped_generator_is_warned_of_once(throttle, caplog):
    api = Api()
    throttle.call(HOST, api.stream).close()
    assert "generator" not in caplog.text

    pages = throttle.wrap(HOST)(api.stream)
    pages().close()
    pages().close()
    assert 1 == caplog.text.count("Api.stream returns a generator")


async def test_a_wrapped_async_generator_is_warned_of_once(throttle, caplog):
    pages = throttle.wrap(HOST)(Api().stream_async)
    for _ in range(2):
        assert ["first", None] == [item async for item in pages()]
    assert 1 == caplog.text.count("returns a generator")


def test_a_block_is_entered_in_its_turn_and_left_by_the_caller(throttle):
    api = Api()
    seen = []

    @contextmanager
    def block():
        try:
            yield api.request()
        except KeyError as error:
            seen.append(error)
            raise

    with pytest.raises(KeyError) as raised, throttle.call(HOST, block) as answer:
        raise KeyError(answer)
    assert ([raised.value], "served", 2) == (seen, answer, api.requests)


@pytest.mark.parametrize("way", ["call", "call_async", "wrap"])
async def test_an_async_block_is_entered_in_its_turn(way, throttle):
    api = Api()

    @asynccontextmanager
    async def block():
        api.request()
        api.open_streams += 1
        yield "served"
        api.open_streams -= 1

    wrapped = throttle.wrap(HOST)(block)
    for _ in range(2):
        opened = wrapped() if way == "wrap" else getattr(throttle, way)(HOST, block)
        async with await opened if way == "call_async" else opened as answer:
            assert ("served", 1) == (answer, api.open_streams)
    assert (3, 0) == (api.requests, api.open_streams)


@pytest.mark.parametrize(
    "items",
    [
        [SimpleNamespace(usage_metadata={"input_tokens": prompt, "output_tokens": 10}) for prompt in (20, 0, 0)],
        [{"usage_metadata": {"prompt_token_count": 20, "candidates_token_count": total}} for total in (10, 20, 30)],
        [{"message": {"usage": {"input_tokens": 20, "output_tokens": 1}}}, {"usage": {"output_tokens": 30}}],
        [{"response": {"usage": None}}, {"response": {"usage": {"input_tokens": 20, "output_tokens": 30}}}],
    ],
    ids=["LangChain's increments", "Gemini's totals", "Anthropic's events", "OpenAI's Responses"],
)
def test_a_stream_of_fifty_tokens_takes_fifty(items, throttle):
    assert items == list(throttle.call(HOST, lambda: (item for item in items), cost={"tokens": 1}))

    impatient = Throttle(max_wait=0.1, destinations=DESTINATIONS)
    with pytest.raises(TurnTimeoutError):
        impatient.call(HOST, lambda: "served", cost={"tokens": 51})
    assert "served" == impatient.call(HOST, lambda: "served", cost={"tokens": 50})


@pytest.mark.parametrize(("code", "attempts"), [("RATE_LIMITED", 2), ("NOT_FOUND", 1)])
@pytest.mark.parametrize("shape", ["with the response", "only the errors"])
def test_a_raised_rejection_with_the_status_200_is_a_429(shape, code, attempts, throttle):
    errors = [{"type": code, "message": "no"}]
    error = LookupError()
    if shape == "only the errors":
        error.errors = errors
    else:
        error.response = SimpleNamespace(status_code=200, headers={}, content=json.dumps({"errors": errors}).encode())
    send = Mock(side_effect=[error, "served"])
    with suppress(LookupError):
        throttle.call(HOST, send)
    assert attempts == send.call_count


@pytest.mark.parametrize(
    "result",
    [
        SimpleNamespace(usage_metadata={"input_tokens": 4, "output_tokens": 6}),
        SimpleNamespace(usage_metadata=SimpleNamespace(prompt_token_count=4, candidates_token_count=6)),
        {"raw": SimpleNamespace(usage_metadata={"input_tokens": 4, "output_tokens": 6})},
        {"usage": {"inputTokens": 4, "outputTokens": 6}},
        {"prompt_eval_count": 4, "eval_count": 6},
        SimpleNamespace(http_response=SimpleNamespace(_content=b'{"usage": {"prompt_tokens": 10}}')),
    ],
    ids=repr,
)
def test_usage_corrects_the_budget_without_a_warning(result, throttle, caplog):
    for _ in range(5):
        throttle.call(HOST, lambda: result, cost={"tokens": 60})
    assert "no usage" not in caplog.text

    # A call waits for refunds until its time is over.
    impatient = Throttle(max_wait=0.3, destinations=DESTINATIONS)
    with pytest.raises(TurnTimeoutError):
        impatient.call(HOST, lambda: result, cost={"tokens": 60})


@pytest.mark.parametrize(("host", "warnings"), [(HOST, 1), ("no-budget.example.com", 0)])
def test_a_budget_without_any_usage_is_warned_of_once(host, warnings, caplog):
    throttle = Throttle(rps=1_000, destinations={HOST: {"budget": ["1000 tokens/day"]}})
    for _ in range(8):
        throttle.call(host, lambda: "only the text", cost={"tokens": 1})
    assert warnings == caplog.text.count("no usage")


@pytest.mark.parametrize(
    ("first", "is_repeated"),
    [
        (json.dumps(THROTTLED), True),
        (json.dumps(THROTTLED).encode(), True),
        (THROTTLED, True),
        (json.dumps({"data": {"note": THROTTLED}}), False),
        ('{"errors": [{"message": "no such field"}]}', False),
    ],
    ids=repr,
)
def test_a_rejection_in_a_bare_body_is_a_429(first, is_repeated, throttle):
    answers = [first, "served"]
    assert is_repeated == ("served" == throttle.call(HOST, lambda: answers.pop(0)))


@pytest.mark.parametrize("secret", [SecretStr, lambda text: SecretBytes(text.encode())])
@pytest.mark.parametrize(
    "argument", [lambda key: {"key": key}, lambda key: {"headers": {"x-api-key": key}}], ids=["key", "headers"]
)
def test_a_secret_counts_as_its_value(secret, argument, throttle):
    with throttle.turn(HOST, **argument(secret("one"))) as turn:
        turn.report(429, {"Retry-After": "600"})
    assert "served" == throttle.call(HOST, lambda: "served", **argument(secret("two")))
    with pytest.raises(TurnTimeoutError):
        throttle.call(HOST, lambda: "served", **argument("one"))


def test_a_key_that_cannot_be_revealed_is_warned_of(throttle, caplog):
    class Masked:
        def __str__(self):
            return "*****"

    throttle.call(HOST, lambda: "served", key=Masked())
    assert "type Masked hides its value" in caplog.text


def test_a_plain_function_that_runs_an_async_one_stays_plain(throttle):
    api = Api()
    run = wraps(api.request_async)(lambda: asyncio.run(api.request_async()))
    assert "served" == throttle.wrap(HOST)(run)()


async def test_a_decorated_async_method_is_awaited_in_its_turn(throttle):
    api = Api()
    decorated = wraps(api.request_async)(lambda: api.request_async())
    assert "served" == await throttle.wrap(HOST)(decorated)()


@pytest.mark.parametrize("is_marked", [True, False])
@pytest.mark.parametrize("loop", ["called before asyncio", "trio"])
def test_a_plain_function_that_returns_a_coroutine_is_awaited_in_its_turn(is_marked, loop, throttle):
    api = Api()

    def start():
        return api.request_async()

    wrapped = throttle.wrap(HOST)(wraps(api.request_async)(start) if is_marked else start)

    async def main():
        return await wrapped()

    for _ in range(2):
        assert "served" == (trio.run(main) if loop == "trio" else asyncio.run(wrapped()))
    assert 3 == api.requests
