"""The installed uvicorn has each undocumented name that ``gateway/server.py`` uses."""

import asyncio
import inspect

import pytest
import uvicorn
from starlette.responses import Response
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol, RequestResponseCycle
from uvicorn.server import ServerState

from ezthrottle_provider.gateway.server import BoundedProtocol, ProxyProtocol, make_runner

OVERRIDDEN = [
    name
    for name, value in (vars(ProxyProtocol) | vars(BoundedProtocol)).items()
    if inspect.isfunction(value) and name != "__annotate_func__"
]


@pytest.mark.parametrize("name", OVERRIDDEN)
def test_each_overridden_method_exists_with_the_same_parameters(name: str) -> None:
    original = inspect.signature(getattr(HttpToolsProtocol, name))
    override = inspect.signature(getattr(BoundedProtocol, name))
    assert list(original.parameters) == list(override.parameters)


@pytest.mark.parametrize(
    "name",
    [
        "connections",
        "cycle",
        "headers",
        "loop",
        "scope",
        "timeout_keep_alive",
        "transport",
        "parser",
        "logger",
        "expect_100_continue",
        "send_400_response",
        "handle_websocket_upgrade",
        "_should_upgrade",
        "_unset_keepalive_if_required",
    ],
)
async def test_the_protocol_has_each_attribute_that_is_read(name: str) -> None:
    config = uvicorn.Config(Response(), ws="none", log_config=None)
    assert hasattr(HttpToolsProtocol(config, ServerState(), app_state={}), name)


def test_a_request_cycle_records_whether_its_response_is_complete() -> None:
    assert "self.response_complete = True" in inspect.getsource(RequestResponseCycle)


@pytest.mark.parametrize(
    "name", ["chunked_encoding", "expected_content_length", "keep_alive", "more_body", "waiting_for_100_continue"]
)
def test_a_request_cycle_has_each_attribute_that_is_used(name: str) -> None:
    assert f"self.{name} = " in inspect.getsource(RequestResponseCycle)


def test_the_runner_gets_an_event_loop_from_uvicorn() -> None:
    with make_runner() as runner:
        assert "done" == runner.run(asyncio.sleep(0, "done"))
