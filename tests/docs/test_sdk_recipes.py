"""The recipes in examples/sdks, against mock APIs. No connection leaves a page's machine.

With its recipe, each SDK waits out a 429. Without it, the control, it raises an error.
"""

from collections.abc import Callable
from pathlib import Path

import pytest

from .blocks import ROOT, fenced

pytestmark = pytest.mark.slow

# Otherwise the import downloads a table of prices.
LITELLM_STAYS_HERE = "import os\nos.environ['LITELLM_LOCAL_MODEL_COST_MAP'] = 'True'"

HELPERS = """
import pytest
from limited_api import PAUSE_S, limited_api

def check(answer, call, plain_call, error):
    url, arrivals = limited_api(answer)
    call(url)
    rejected, retried = arrivals
    assert retried - rejected > 0.9 * PAUSE_S

    url, _ = limited_api(answer)
    with pytest.raises(error):
        plain_call(url)
"""
SLACK = """
from slack_sdk.errors import SlackApiError

def post(kind):
    return lambda url: kind("xoxb-token", base_url=f"{url}/api/").chat_postMessage(channel="C1", text="hello")

check({"ok": True}, post(Slack), post(WebClient), SlackApiError)

def two_pages(kind):
    url, _ = limited_api({"ok": True, "response_metadata": {"next_cursor": "more"}}, rejected=2)
    pages = iter(kind("xoxb-token", base_url=f"{url}/api/").conversations_list())
    return [next(pages)["ok"], next(pages)["ok"]]

assert [True, True] == two_pages(Slack)
with pytest.raises(SlackApiError):
    two_pages(WebClient)

from io import BytesIO

bodies = []
url, _ = limited_api({"ok": True}, bodies=bodies)
Slack("xoxb-token", base_url=f"{url}/api/").users_setPhoto(image=BytesIO(b"~" * 5000))
assert [5000, 5000] == [body.count(b"~") for body in bodies]
"""
GITHUB = """
from github import Auth, Github, GithubException

def get_name(url):
    github = Github(auth=Auth.Token("token"), base_url=url, seconds_between_requests=None, retry=None)
    assert "Ada" == github.get_user().name

def get_name_without_recipe(url):
    Requester.resetConnectionClasses()
    get_name(url)

check({"name": "Ada"}, get_name, get_name_without_recipe, GithubException)
"""
LITELLM = """
from ezthrottle_provider.errors import TurnTimeoutError

messages = [{"role": "user", "content": "hello"}]
choice = {"index": 0, "finish_reason": "stop", "message": {"role": "assistant", "content": "hi"}}
usage = {"prompt_tokens": 5, "completion_tokens": 5, "total_tokens": 10}
answer = {"id": "1", "object": "chat.completion", "created": 1, "model": "m", "choices": [choice], "usage": usage}

def ask(url):
    assert "hi" == complete("openai/m", messages, api_key="key", api_base=url).choices[0].message.content

def ask_without_recipe(url):
    litellm.completion("openai/m", messages, api_key="key", api_base=url, max_retries=0)

check(answer, ask, ask_without_recipe, litellm.RateLimitError)

used_up = {"x-ratelimit-limit-requests": "9", "x-ratelimit-remaining-requests": "0", "x-ratelimit-reset-requests": "1h"}
url, _ = limited_api(answer, used_up)
ask(url)
with pytest.raises(TurnTimeoutError):
    ask(url)
"""
CHECKS = {"with_slack.py": SLACK, "with_github.py": GITHUB, "with_litellm.py": LITELLM}


@pytest.mark.parametrize("recipe", sorted((ROOT / "examples" / "sdks").glob("*.py")), ids=lambda path: path.name)
def test_each_recipe_waits_out_a_429(recipe: Path, read_page: Callable[[str, str], None]) -> None:
    code = recipe.read_text(encoding="utf-8")
    read_page(recipe.name, fenced(LITELLM_STAYS_HERE, code, HELPERS, CHECKS[recipe.name]))
