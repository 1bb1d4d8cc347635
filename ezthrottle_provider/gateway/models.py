"""What is particular to model servers (llama.cpp, Ollama, vLLM): the paths that are open, and the tokens of a call."""

from __future__ import annotations

import re
import string
import time
from collections.abc import Awaitable
from typing import Final

from ezthrottle_provider.inbound.middleware.asgi import App
from ezthrottle_provider.inbound.provider import Provider
from ezthrottle_provider.inbound.scope import COST, Message, Receive, Scope, Send, ticket_of
from ezthrottle_provider.token_usage import UsageReader

# Both match "METHOD path". Listings do not queue: they must not wait for an answer to end.
LISTINGS: Final = re.compile(r"GET /(|health|(v1/)?models|v1/models/.+|api/(tags|version|ps))|HEAD /|POST /api/show")
INFERENCE: Final = re.compile(
    r"POST (/api/(chat|generate|embed|embeddings)|(/v1)?/(chat/completions|completions?|responses|infill"
    r"|embeddings?|messages(/count_tokens)?|rerank|(de)?tokenize|audio/(speech|transcriptions|translations)))"
)
# The paths that control vLLM, Ollama and llama.cpp. They are closed on an upstream that may be one of these.
ADMIN_PATHS: Final = re.compile(
    r"/(pause|resume|sleep|wake_up|abort_requests|collective_rpc|scale_elastic_ep|server_info|invocations"
    r"|reset_\w+_cache|(start|stop)_profile|update_weights|init_weight_transfer_engine|v1/(un)?load_lora_adapter"
    r"|api/(pull|push|create|copy|delete|blobs/sha256.+)|props|lora-adapters|models/(un)?load)/?"
)
_BASE64: Final = (string.ascii_letters + string.digits + "+/").encode()


class TokenMeter:
    """ASGI middleware that charges the tokens that a response reports; an estimate if the client leaves before that."""

    def __init__(self, app: App, provider: Provider) -> None:
        self._app, self._provider = app, provider
        self._tokens_per_s = 0.0  # of the last answer; assumed for a call that shows no progress

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        reader, started_at, guess, events, is_due = UsageReader(), time.monotonic(), 0, 0, True

        async def read_request() -> Message:
            nonlocal guess
            message = await receive()
            chunk = message.get("body", b"")  # text has a token in 4 bytes; an image has no spaces or punctuation
            guess += min(len(chunk) // 4, 2 * len(chunk.translate(None, _BASE64)))
            return message

        def read_response(message: Message) -> Awaitable[None]:
            nonlocal events, is_due
            is_due &= message.get("status", 200) < 300
            reader.feed(chunk := message.get("body", b""))
            events += chunk.count(b"data: {") + chunk.count(b'"done":false')  # server-sent events; Ollama's lines
            if is_due and "body" in message and not message.get("more_body"):  # with this message the queue charges
                is_due = False
                charge(is_complete=True)
            return send(message)

        def charge(*, is_complete: bool) -> None:
            (prompt, output, _), elapsed_s = reader.finish() or (0, 0, 0), time.monotonic() - started_at
            if output > 1:  # the first event of Anthropic's format reports 1
                self._tokens_per_s = output / elapsed_s
            elif not is_complete or (events and not prompt):
                prompt = prompt or guess
                output = events or round(elapsed_s * self._tokens_per_s)
            if (ticket := ticket_of(scope)) is not None:
                self._provider.quotas.count_request(ticket.caller, over_quota=False, number=0, tokens=prompt + output)
            if self._provider.quotas.has_unit("tokens") or self._provider.config.cost == "tokens":
                scope[COST] = {"tokens": prompt + output}

        await self._app(scope, read_request, read_response)
        if is_due and guess:
            charge(is_complete=False)
