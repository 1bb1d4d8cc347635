"""Each way in which a client can reach an engine."""

import asyncio
import inspect
import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest

from ezthrottle_provider import AsyncEZThrottle, EZThrottle
from ezthrottle_provider.job_server.app import make_app
from ezthrottle_provider.keys.keyring import Keyring
from ezthrottle_provider.keys.storage import FileKeyStorage
from testsupport.outbound.job_server import OPERATOR_KEY, serving

OWNER = """
import json, sys
from ezthrottle_provider import EZThrottle
with EZThrottle(**json.loads(sys.argv[1])):
    print("ready", flush=True)
    sys.stdin.read()
"""

USUAL = [("sqlite", "embedded"), ("redis", "embedded"), ("sqlite", "second process"), ("sqlite", "tenant")]
OTHERS = [("cluster", "embedded"), ("sqlite", "operator"), ("redis", "operator"), ("redis", "tenant")]

everywhere = pytest.mark.parametrize(
    ("store_config", "role"),
    [*USUAL, *(pytest.param(*one, marks=pytest.mark.extended) for one in OTHERS)],
    indirect=["store_config"],
)


class Awaiting:
    """Gives an ``AsyncEZThrottle`` the interface of ``EZThrottle``."""

    def __init__(self, client: AsyncEZThrottle) -> None:
        self._client = client

    def __getattr__(self, name: str) -> Any:
        member = getattr(self._client, name)

        async def call(*args: Any, **kwargs: Any) -> Any:
            returned = member(*args, **kwargs)
            if inspect.isasyncgen(returned):
                return [item async for item in returned]
            return await returned

        return (lambda *args, **kwargs: asyncio.run(call(*args, **kwargs))) if callable(member) else member


@contextmanager
def deployed(store_config: dict[str, Any], role: str, folder: Path, *, is_async: bool = False) -> Iterator[Any]:
    """Yield a client that is "embedded", a "second process", or the "operator" or a "tenant" of a server."""
    options = {**store_config, "allow_private": True, "rps": 10_000, "grace": 2}
    with ExitStack() as stack:
        if role == "second process":
            command = [sys.executable, "-c", OWNER, json.dumps(options)]
            owner = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
            assert owner.stdout is not None
            assert b"ready\n" == owner.stdout.readline()
        elif role != "embedded":
            keyring = Keyring(FileKeyStorage(folder / "jobs.db.keys"), own=OPERATOR_KEY)
            key = keyring.create("acme")[1] if role == "tenant" else OPERATOR_KEY
            options = {"api_key": key, "url": stack.enter_context(serving(make_app(keyring, **options)))}

        client = Awaiting(AsyncEZThrottle(**options)) if is_async else EZThrottle(**options)
        stack.callback(client.close)
        yield client
