"""The page for those who come from another limiter: every block of code on it runs, theirs as well as ours."""

from __future__ import annotations

import inspect
import re
from pathlib import Path
from types import SimpleNamespace

from tests.integrations.django_project import OURS, PACE  # first: it configures Django

# isort: split
import django_ratelimit.core
import django_ratelimit.decorators
import django_ratelimit.middleware
import flask_limiter
import pytest
import slowapi
from django.test import Client, override_settings
from django.urls import path
from rest_framework import settings as rest_settings
from rest_framework import throttling as rest_throttling
from rest_framework.authentication import BaseAuthentication

from ezthrottle_provider.config import reference
from ezthrottle_provider.testing import FakeClock
from tests.inbound.attack.exchanges import Exchange

pytestmark = pytest.mark.unit

PAGE = Path(__file__).resolve().parents[2] / "docs" / "coming-from.md"

if not PAGE.exists():  # the wheel is tested without the checkout's documents
    pytest.skip("the documents are not part of the wheel", allow_module_level=True)

SECTIONS = dict(re.findall(r"^## (.+?)\n(.*?)(?=^## |\Z)", PAGE.read_text(encoding="utf-8"), re.DOTALL | re.MULTILINE))
FIVE = 5 * [200]


def run(section):
    """The names that theirs defines, and those that ours does."""
    blocks = re.findall(r"```python\n(.*?)```", SECTIONS[section], flags=re.DOTALL)
    assert 2 == len(blocks)
    both = {"__name__": "theirs"}, {"__name__": "ours"}
    for block, names in zip(blocks, both, strict=True):
        exec(block, names)
    return both


def paced(headers):
    """Whether a response tells its customer how fast to go."""
    return {name.decode() if isinstance(name, bytes) else name.lower() for name in headers} >= PACE


# The code


async def test_a_limit_of_slowapi_becomes_a_quota_of_its_route():
    theirs, ours = run("slowapi")
    rejected = [await Exchange("/report").through(theirs["app"]) for _ in range(6)]
    served = [await Exchange("/report").through(ours["app"]) for _ in range(6)]
    assert ([*FIVE, 429], [*FIVE, 429]) == tuple([one.status for one in answers] for answers in (rejected, served))
    assert [False] * 6 + [True] * 5 == [paced(one.headers) for one in (*rejected, *served[:5])]


def test_a_limit_of_flask_limiter_becomes_a_quota():
    theirs, ours = run("Flask-Limiter")
    for app, tells in ((theirs["app"], False), (ours["app"], True)):
        answers = [app.test_client().get("/report") for _ in range(6)]
        assert [*FIVE, 429] == [answer.status_code for answer in answers]
        assert {tells} == {paced(answer.headers.keys()) for answer in answers[:5]}


def ask_django(names, **headers):
    """Six answers of a project with these views and settings, and whether they tell the customer's pace."""
    own = {"EZTHROTTLE": names["EZTHROTTLE"], "MIDDLEWARE": [OURS]} if "EZTHROTTLE" in names else {"MIDDLEWARE": []}
    with override_settings(ROOT_URLCONF=(path("report", names["report"]),), **own):
        answers = [Client().get("/report", headers=headers) for _ in range(6)]
    return [answer.status_code for answer in answers], {paced(answer.headers) for answer in answers[:5]}


def test_a_limit_of_django_ratelimit_becomes_a_quota_that_a_new_key_does_not_renew(monkeypatch):
    monkeypatch.setattr(django_ratelimit.core, "time", SimpleNamespace(time=FakeClock()))  # its minute may end any time
    theirs, ours = run("django-ratelimit")
    assert ([*FIVE, 403], {False}) == ask_django(theirs, x_api_key="key-of-acme")
    assert ([*FIVE, 429], {True}) == ask_django(ours, x_api_key="key-of-acme")
    assert [None, None] == [ours["customer"](key) for key in ("", "made up")]


def test_a_throttle_of_rest_framework_becomes_a_quota():
    theirs, ours = run("DRF throttling")
    assert ([*FIVE, 429], {False}) == ask_django(theirs)
    assert ([*FIVE, 429], {True}) == ask_django(ours)


def test_the_recipe_for_rest_framework_counts_each_user_of_a_token_by_itself(monkeypatch):
    class ByToken(BaseAuthentication):
        def authenticate(self, request):
            return SimpleNamespace(is_authenticated=True, pk=request.headers["authorization"]), None

    for names in run("DRF throttling"):
        monkeypatch.setattr(names["report"].cls, "authentication_classes", [ByToken])
        own = {"EZTHROTTLE": names["EZTHROTTLE"], "MIDDLEWARE": [OURS]} if "EZTHROTTLE" in names else {"MIDDLEWARE": []}
        with override_settings(ROOT_URLCONF=(path("report", names["report"]),), **own):
            answers = [Client().get("/report", headers={"authorization": user}) for user in "aaaaaabbbbbb"]
        assert [*FIVE, 429, *FIVE, 429] == [answer.status_code for answer in answers]


# The tables


def options_of(*functions):
    return {name for function in functions for name in inspect.signature(function).parameters} - {"self", "limit_value"}


def settings_of(*modules):
    return {name for module in modules for name in re.findall(r"RATELIMIT_[A-Z0-9_]+", inspect.getsource(module))}


OPTIONS = {
    "slowapi": options_of(slowapi.Limiter, slowapi.Limiter.limit, slowapi.Limiter.shared_limit),
    "Flask-Limiter": options_of(flask_limiter.Limiter),
    "django-ratelimit": options_of(django_ratelimit.decorators.ratelimit)
    | settings_of(django_ratelimit.core, django_ratelimit.decorators, django_ratelimit.middleware),
    "DRF throttling": {name for name in rest_settings.DEFAULTS if "THROTTLE" in name or "PROXIES" in name}
    | {name for name in vars(rest_throttling) if name.endswith("RateThrottle")},
}


def cells(section, column):
    """The code in one column of a section's table."""
    rows = re.findall(r"^\| (.*) \| (.*) \|$", SECTIONS[section], flags=re.MULTILINE)[1:]
    return re.findall(r"`([^`]+)`", "\n".join(row[column] for row in rows))


@pytest.mark.parametrize("section", OPTIONS)
def test_every_option_of_theirs_is_in_the_table(section):
    told = {word for cell in cells(section, 0) for word in re.findall(r"\*?\w+", cell)}
    endings = tuple(word[1:] for word in told if word.startswith("*"))
    assert set() == {option for option in OPTIONS[section] if option not in told and not option.endswith(endings)}


@pytest.mark.parametrize("section", OPTIONS)
def test_every_key_of_ours_in_the_table_exists(section):
    known = {key.rpartition(".")[2] for key, _ in reference()}
    told = {cell.partition(" = ")[0] for cell in cells(section, 1) if " = " in cell or "NAME." in cell or "[]." in cell}
    assert told
    assert set() == {key for key in told if key.rpartition(".")[2] not in known}
