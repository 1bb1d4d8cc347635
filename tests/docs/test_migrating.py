"""The page for those who come from another limiter: its examples work, and its table is complete."""

import inspect
import re
from pathlib import Path
from types import SimpleNamespace

from testsupport.frameworks.django_project import FAIR_QUEUE  # first: it configures Django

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
from testsupport.inbound.asgi_calls import Exchange

pytestmark = pytest.mark.unit

PAGE = Path(__file__).resolve().parents[2] / "docs" / "migrating.md"

if not PAGE.exists():  # the wheel is tested without the checkout's documents
    pytest.skip("the documents are not part of the wheel", allow_module_level=True)

TEXT = PAGE.read_text(encoding="utf-8")
SLOWAPI, STARLETTE, DJANGO, BY_RATELIMIT, BY_KEY = re.findall(r"```python\n(.*?)```", TEXT, flags=re.DOTALL)
FIVE_AND_NO_MORE = [200, 200, 200, 200, 200, 429]


def run(block):
    exec(block, names := {"__name__": "pasted"})
    return names


@pytest.mark.parametrize("block", [SLOWAPI, STARLETTE], ids=["before", "after"])
async def test_the_app_has_the_same_limit_before_and_after(block):
    app = run(block)["app"]
    assert FIVE_AND_NO_MORE == [(await Exchange("/report").through(app)).status for _ in range(6)]


def test_the_recipe_for_rest_framework_counts_each_user_of_a_token_by_itself():
    class ByToken(BaseAuthentication):
        def authenticate(self, request):
            return SimpleNamespace(is_authenticated=True, pk=request.headers["authorization"]), None

    report = run(DJANGO)["report"]
    report.cls.authentication_classes = [ByToken]
    with override_settings(ROOT_URLCONF=(path("report", report),), EZTHROTTLE={}, MIDDLEWARE=[FAIR_QUEUE]):
        answers = [Client().get("/report", headers={"authorization": user}) for user in "aaaaaabbbbbb"]
    assert 2 * FIVE_AND_NO_MORE == [answer.status_code for answer in answers]


@pytest.mark.parametrize(("block", "rejected"), [(BY_RATELIMIT, 403), (BY_KEY, 429)], ids=["before", "after"])
def test_the_login_has_the_same_two_limits_before_and_after(block, rejected, monkeypatch):
    # The windows of django-ratelimit end at fixed times.
    monkeypatch.setattr(django_ratelimit.core, "time", SimpleNamespace(time=lambda: 1e9))

    def log_in(email, address):
        return Client().post("/login", {"email": email}, REMOTE_ADDR=address).status_code

    with override_settings(ROOT_URLCONF=(path("login", run(block)["login"]),), EZTHROTTLE={}, MIDDLEWARE=[FAIR_QUEUE]):
        assert [200] * 5 + [rejected] == [log_in(f"user{number}", "192.0.2.1") for number in range(6)]
        assert [200] * 10 + [rejected] == [log_in("ada", f"198.51.100.{number}") for number in range(11)]


def options_of(*functions):
    return {name for function in functions for name in inspect.signature(function).parameters} - {"self", "limit_value"}


def settings_of(*modules):
    return {name for module in modules for name in re.findall(r"RATELIMIT_[A-Z0-9_]+", inspect.getsource(module))}


OPTIONS = {
    "slowapi": options_of(slowapi.Limiter, slowapi.Limiter.limit, slowapi.Limiter.shared_limit),
    "Flask-Limiter": options_of(flask_limiter.Limiter),
    "django-ratelimit": options_of(django_ratelimit.decorators.ratelimit)
    | settings_of(django_ratelimit.core, django_ratelimit.decorators, django_ratelimit.middleware),
    "DRF": {name for name in rest_settings.DEFAULTS if "THROTTLE" in name or "PROXIES" in name}
    | {name for name in vars(rest_throttling) if name.endswith("RateThrottle")},
}


def cells(heading):
    """The code in the column of the table whose heading has this text."""
    head, *rows = (row.split("|") for row in re.findall(r"^\| .*", TEXT, flags=re.MULTILINE))
    [column] = [number for number, cell in enumerate(head) if heading in cell]
    return re.findall(r"`([^`]+)`", "\n".join(row[column] for row in rows))


@pytest.mark.parametrize("library", OPTIONS)
def test_migration_table_lists_every_option_of_the_other_limiters(library):
    documented = {word for cell in cells(library) for word in re.findall(r"\*?\w+", cell)}
    endings = tuple(word[1:] for word in documented if word.startswith("*"))
    assert set() == {option for option in OPTIONS[library] if option not in documented and not option.endswith(endings)}


def test_migration_table_names_only_existing_config_keys():
    documented = {
        cell.partition(" = ")[0] for cell in cells("Here") if " = " in cell or "NAME." in cell or "[]." in cell
    }
    assert set() < documented <= {key for key, _ in reference()}
