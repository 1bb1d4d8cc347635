"""Completions through litellm that wait for the API's rate limit and for the model's token budget.

Use it:   copy this file, and call `complete` instead of `litellm.completion`
"""

import json
import os
from functools import partial

import litellm

from ezthrottle_provider import Throttle

throttle = Throttle(rps=10, repeatable=True, redis_url=os.environ.get("REDIS_URL"))  # without Redis: for this machine


def complete(model, messages, *, api_key, api_base="https://api.openai.com/v1"):
    body = json.dumps({"model": model, "messages": messages}).encode()  # the tokens are estimated from it
    send = partial(litellm.completion, model, messages, api_key=api_key, api_base=api_base, max_retries=0)
    return throttle.call(f"{api_base}/chat/completions", send, key=api_key, body=body, read=headers_of)


def headers_of(outcome):
    """Return the rate limit headers of a success, which litellm keeps under other names."""
    if isinstance(outcome, litellm.ModelResponse):
        headers = outcome.hidden_params["additional_headers"]
        return 200, {name.removeprefix("llm_provider-"): value for name, value in headers.items()}
    return None
