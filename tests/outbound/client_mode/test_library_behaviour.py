"""With an adapter, an HTTP client still returns as early as without it, and slow calls do not hold up quick ones."""

import asyncio
import json
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import aiohttp
import botocore.session
import pytest
import requests
from aiohttp import web
from botocore.config import Config

from ezthrottle_provider.aiohttp import EZThrottleMiddleware
from ezthrottle_provider.botocore import EZThrottleHook
from ezthrottle_provider.requests import EZThrottleAdapter
from testsupport.helpers import until

PROMPT = {"model": "m", "max_tokens": 5, "messages": [{"role": "user", "content": "hello"}]}
REQUESTS = {"plain": ("/events", {}), "with a cost": ("/v1/chat/completions", PROMPT)}


def silent_until(go_on):
    async def respond(request):
        response = web.StreamResponse(headers={"Content-Type": "application/json"})
        await response.prepare(request)
        await asyncio.to_thread(go_on.wait, 20)
        await response.write(json.dumps({"in_time": go_on.is_set()}).encode())
        return response

    return respond


async def with_aiohttp(url, body, go_on):
    session = aiohttp.ClientSession(middlewares=[EZThrottleMiddleware()])
    async with session, session.post(url, json=body) as response:
        go_on.set()
        return await response.read()


def with_requests(url, body, go_on):
    with requests.Session() as session:
        session.mount("http://", EZThrottleAdapter())
        response = session.post(url, json=body, stream=True)
        go_on.set()
        return response.content


@pytest.mark.parametrize("name", REQUESTS)
@pytest.mark.parametrize("post", [with_aiohttp, with_requests])
def test_a_json_stream_that_is_still_silent_is_returned_with_its_headers(post, name, destination):
    go_on = threading.Event()
    destination.always = silent_until(go_on)
    path, body = REQUESTS[name]
    read = post(destination.url + path, body, go_on)
    assert {"in_time": True} == json.loads(asyncio.run(read) if asyncio.iscoroutine(read) else read)


@pytest.mark.slow
@pytest.mark.parametrize("polls", [8, 12])
@pytest.mark.parametrize("is_first_use", [True, False])
def test_long_polls_of_sqs_hold_up_no_other_call(polls, is_first_use, destination):
    is_deleted = threading.Event()

    async def respond(request):
        if request.headers["X-Amz-Target"].endswith("ReceiveMessage"):
            while not is_deleted.is_set():  # noqa: ASYNC110 - another thread decides
                await asyncio.sleep(0.01)
        return web.json_response({})

    destination.always = respond
    config = Config(proxies={}, max_pool_connections=20)
    keys = {"aws_access_key_id": "AKIAONE", "aws_secret_access_key": "secret"}
    sqs = botocore.session.get_session().create_client(
        "sqs", "eu-west-1", endpoint_url=destination.url, config=config, **keys
    )
    queue = {"QueueUrl": f"{destination.url}/123/orders"}
    with closing(EZThrottleHook(rps=100, max_wait=4).register(sqs)), ThreadPoolExecutor(polls) as threads:
        try:
            if not is_first_use:
                sqs.get_queue_url(QueueName="orders")
            polled = [threads.submit(sqs.receive_message, **queue, WaitTimeSeconds=20) for _ in range(polls)]
            until(lambda: len(destination.calls) >= polls + (not is_first_use) or any(one.done() for one in polled))
            sqs.list_queues()
            sqs.delete_message(**queue, ReceiptHandle="one")
        finally:
            is_deleted.set()
        assert polls == len([one.result() for one in polled])
