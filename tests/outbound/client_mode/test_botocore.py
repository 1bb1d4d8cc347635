"""The hook gives each attempt of botocore its turn. All clients have a mock as their endpoint."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from typing import Any

import botocore.session
import pytest
from aiohttp import web
from botocore.config import Config
from botocore.exceptions import ClientError

from ezthrottle_provider.botocore import EZThrottleHook
from ezthrottle_provider.errors import TurnTimeoutError
from testsupport.outbound.fake_api import API

OBJECT = {"Bucket": "bucket", "Key": "key"}
ONE_SLOT = {"max_wait": 0.3, "destinations": {"127.0.0.1": {"rps": 1_000, "max_concurrent": 1}}}
THROTTLED = {"__type": "ThrottlingException", "message": "Rate exceeded"}


@pytest.fixture(scope="module")
def session() -> Any:
    return botocore.session.get_session()


@pytest.fixture
def aws(session: Any, destination: API, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., Any]]:
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    with ExitStack() as stack:

        def make(service: str, *, key: str = "AKIAONE", attempts: int = 1, **options: Any) -> Any:
            config = Config(retries={"mode": "standard", "total_max_attempts": attempts}, proxies={})
            credentials = {"aws_access_key_id": key, "aws_secret_access_key": "secret"}
            client = session.create_client(
                service, "eu-west-1", endpoint_url=destination.url, config=config, **credentials
            )
            return EZThrottleHook(**options).register(stack.enter_context(closing(client)))

        yield make


def slots_in_use() -> int:
    pacer = EZThrottleHook(**ONE_SLOT)._core.pacer
    return sum(key.in_flight for key in pacer._keys.values())


def test_the_limit_belongs_to_the_access_key(aws: Callable, destination: API) -> None:
    aws("dynamodb", rps=0.01).list_tables()
    with pytest.raises(TurnTimeoutError):
        aws("dynamodb", rps=0.01, attempts=3).list_tables()
    aws("dynamodb", rps=0.01, key="AKIATWO").list_tables()
    assert 2 == len(destination.calls)


def test_temporary_credentials_can_share_one_limit(aws: Callable) -> None:
    options = {"user": "account", "destinations": {"127.0.0.1": {"key_scope": "user", "rps": 0.01}}}
    aws("dynamodb", **options).list_tables()
    with pytest.raises(TurnTimeoutError):
        aws("dynamodb", key="AKIATWO", **options).list_tables()


def test_a_throttling_error_pauses_botocores_own_retry_too(aws: Callable, destination: API) -> None:
    destination.responses.append(web.json_response(THROTTLED, status=400, headers={"Retry-After": "600"}))
    with pytest.raises(TurnTimeoutError):
        aws("dynamodb", rps=1_000, attempts=2).list_tables()
    assert 1 == len(destination.calls)


def test_control_another_error_pauses_nothing(aws: Callable, destination: API) -> None:
    destination.responses.append(web.json_response({"__type": "ValidationException"}, status=400))
    client = aws("dynamodb", rps=1_000, max_wait=0.3)
    with pytest.raises(ClientError):
        client.list_tables()
    client.list_tables()


def test_an_upload_arrives_whole_and_a_second_hook_replaces_the_first(aws: Callable, destination: API) -> None:
    client = EZThrottleHook(rps=1_000).register(aws("s3", rps=0.01))
    for _ in range(2):
        destination.responses.append(web.Response())
        client.put_object(Body=b"content", **OBJECT)
    assert [b"content"] * 2 == [call.body for call in destination.calls]


@pytest.mark.parametrize("end", ["read", "close", "drop"])
def test_a_download_holds_its_slot_until_it_ends(aws: Callable, destination: API, end: str) -> None:
    destination.responses.append(web.Response(body=b"x" * 100_000, headers={"Connection": "close"}))
    body = aws("s3", **ONE_SLOT).get_object(**OBJECT)["Body"]
    assert 1 == slots_in_use()

    if end == "drop":
        body._raw_stream._original_response.close()  # or its socket would warn
        del body
    else:
        getattr(body, end)()
    assert 0 == slots_in_use()


@pytest.mark.parametrize("failure", ["hang-up", "bad body", "interruption"])
def test_a_failed_call_frees_its_slot(aws: Callable, destination: API, failure: str) -> None:
    async def hang_up(request: web.Request) -> web.Response:
        request.transport.abort()
        return web.Response()

    def interrupt(**_: object) -> None:
        raise KeyboardInterrupt

    client = aws("sts", **ONE_SLOT)
    destination.responses.append(hang_up if failure == "hang-up" else web.Response(text="<broken"))
    if failure == "interruption":
        client.meta.events.register("before-send", interrupt)

    with suppress(Exception, KeyboardInterrupt):
        client.get_caller_identity()
    assert (0, failure != "interruption") == (slots_in_use(), bool(destination.calls))


def test_only_a_client_can_be_registered(session: Any) -> None:
    with pytest.raises(TypeError, match="needs a client"):
        EZThrottleHook().register(session)
