"""A gateway to a language model: many users share one API key, by tokens, and none of them meets its rate limit.

Start it:   OPENAI_API_KEY=sk-... uvicorn --app-dir examples/llm_gateway app:app
Ask it:     OpenAI(base_url="http://127.0.0.1:8000/v1", api_key="8f0c1d5e7a9b4c2d6e3f10a7b5c8d2e4"), streams included

Users take turns by tokens, however large their questions are: in the queue in front, and in the transport behind it,
which keeps all calls together within the requests and tokens a minute that the API allows. Where a model fails, or has
no room within a few seconds, FALLBACK_MODEL answers. Either way the user who asked pays what the answer has used.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import httpx
from fastapi import FastAPI, HTTPException, Request
from fastapi.responses import StreamingResponse
from starlette.types import Receive, Scope, Send

from ezthrottle_provider.errors import OverBudgetError
from ezthrottle_provider.httpx import AsyncEZThrottleTransport
from starlette_ezthrottle import FairQueueMiddleware

__all__ = ["app"]

API = httpx.URL(os.environ.get("OPENAI_BASE_URL", "https://api.openai.com/v1/"))
FALLBACK_MODEL = os.environ.get("FALLBACK_MODEL", "gpt-4o-mini")
FALLBACK_AFTER_S = float(os.environ.get("FALLBACK_AFTER", "10"))

app = FastAPI()
app.add_middleware(FairQueueMiddleware, config=Path(__file__).with_name("ezthrottle.toml"))
api = httpx.AsyncClient(
    # Add redis_url="redis://..." for several processes.
    transport=AsyncEZThrottleTransport(answer_429=True, apis={"ours": {"hosts": [API.host], "like": "openai"}}),
    base_url=API,
    headers={"Authorization": f"Bearer {os.environ['OPENAI_API_KEY']}"},
)


@app.post("/v1/{path:path}")
async def relay(path: str, question: dict[str, Any], request: Request) -> StreamingResponse:
    options = question.get("stream_options") or {}
    adds_usage = path.endswith("completions") and bool(question.get("stream")) and not options.get("include_usage")
    if adds_usage:  # a stream tells its usage only if it is asked to
        question["stream_options"] = {**options, "include_usage": True}
    user = request.headers.get("Authorization", "")
    has_fallback = path != "embeddings" and FALLBACK_MODEL not in ("", question.get("model"))
    answer = await ask(path, question, user, wait_s=FALLBACK_AFTER_S if has_fallback else 600)
    if has_fallback and (answer.status_code == 429 or answer.status_code >= 500):
        await answer.aclose()
        answer = await ask(path, {**question, "model": FALLBACK_MODEL}, user, wait_s=600)
    return Relayed(answer, hides_usage=adds_usage and answer.is_success)


async def ask(path: str, question: dict[str, Any], user: str, *, wait_s: float) -> httpx.Response:
    """Send a question when its turn has come; a 429 if that takes longer than ``wait_s``."""
    timeout, whose = httpx.Timeout(600, pool=wait_s), {"ezthrottle_user": user}
    try:
        return await api.send(
            api.build_request("POST", path, json=question, timeout=timeout, extensions=whose), stream=True
        )
    except OverBudgetError as error:
        raise HTTPException(413, str(error)) from None


class Relayed(StreamingResponse):
    """An answer of the API. It is read to its end even if the client leaves, as only there it says what it has used."""

    def __init__(self, answer: httpx.Response, *, hides_usage: bool) -> None:
        passed_on = {name: answer.headers[name] for name in ("Content-Type", "Retry-After") if name in answer.headers}
        super().__init__(self._pieces(), answer.status_code, passed_on)
        self._answer = answer
        self._hides_usage = hides_usage
        self._read: asyncio.Queue[bytes | None] = asyncio.Queue()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        reading = asyncio.create_task(self._read_all(scope))
        try:
            await super().__call__(scope, receive, send)
        finally:
            await reading

    async def _read_all(self, scope: Scope) -> None:
        try:
            if self._hides_usage:  # a client that has not asked for it expects a choice in each event
                async for line in self._answer.aiter_lines():
                    if '"choices":[]' not in (short := line.replace(" ", "")) or '"usage":{' not in short:
                        self._read.put_nowait(f"{line}\n".encode())
            else:
                async for piece in self._answer.aiter_bytes():
                    self._read.put_nowait(piece)
        finally:
            await self._answer.aclose()
            scope["ezthrottle.cost"] = self._answer.extensions.get("ezthrottle_used", {})
            self._read.put_nowait(None)

    async def _pieces(self) -> AsyncIterator[bytes]:
        while (piece := await self._read.get()) is not None:
            yield piece
