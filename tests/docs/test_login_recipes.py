"""The manual's guards for logins, on the views of Django, REST framework, Simple JWT and fastapi-users."""

from collections.abc import Callable

import pytest

from .blocks import LOGINS, fenced, recipe

pytestmark = pytest.mark.slow

ReadPage = Callable[[str, str], None]

# A site defines ``log_in(name, password, address)``, ``add_user``, ``reset_password`` and ``unlock``.
DJANGO_SETTINGS = """
from mysite import *

INSTALLED_APPS += ["django.contrib.admin", "django.contrib.messages", "rest_framework.authtoken", "django_ezthrottle"]
MIDDLEWARE += ["django_ezthrottle.middleware.FairQueueMiddleware"]
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]  # the default takes a long time on purpose
SECRET_KEY = "long enough to sign tokens with, for tests"
STATIC_URL = "/static/"
TEMPLATES = [{"BACKEND": "django.template.backends.django.DjangoTemplates", "APP_DIRS": True}]
EZTHROTTLE = {"config": "ezthrottle.toml"} if (BASE_DIR / "ezthrottle.toml").exists() else {}
serve(globals())
"""
DJANGO_SITE = """
import sys, types
from django.contrib import admin
from django.contrib.auth import aauthenticate
from django.contrib.auth.models import User, update_last_login
from django.contrib.auth.views import LoginView
from django.core.management import call_command
from django.http import HttpResponse
from django.test import Client, override_settings
from django.urls import path
from rest_framework.authtoken.views import obtain_auth_token
from rest_framework_simplejwt.views import TokenObtainPairView

call_command("migrate", verbosity=0)
if "GuardedBackend" in globals():
    sys.modules["backends"] = types.SimpleNamespace(GuardedBackend=GuardedBackend, __spec__=None)
    override_settings(AUTHENTICATION_BACKENDS=["backends.GuardedBackend"]).enable()

async def async_login(request):
    user = await aauthenticate(request, **request.POST.dict())
    return HttpResponse(status=200 if user else 401)

def serve_view(view):
    override_settings(ROOT_URLCONF=(path("login", view), path("admin/", admin.site.urls))).enable()

def log_in(name, password, address):
    return Client(REMOTE_ADDR=address).post("/login", {"username": name, "password": password}).status_code

def add_user(name):
    User.objects.create_superuser(name, password="right")

def reset_password(name):
    user = User.objects.get(username=name)
    user.set_password("right")
    user.save()

def unlock(name):
    update_last_login(None, User.objects.get(username=name))
"""
PLAIN_MANAGER = """
from fastapi_users import BaseUserManager, UUIDIDMixin

class UserManager(UUIDIDMixin, BaseUserManager):
    def __init__(self, user_db, request):
        super().__init__(user_db)
"""
FASTAPI_SITE = """
import datetime as dates, pathlib, types, uuid
from fastapi import FastAPI, Request
from fastapi.testclient import TestClient
from fastapi_users import FastAPIUsers
from fastapi_users.authentication import AuthenticationBackend, BearerTransport, JWTStrategy
from fastapi_users.db import BaseUserDatabase
from fastapi_users.password import PasswordHelper
from pwdlib import PasswordHash
from pwdlib.hashers.bcrypt import BcryptHasher
from starlette_ezthrottle import FairQueueMiddleware

users = {}
passwords = PasswordHelper(PasswordHash([BcryptHasher(rounds=4)]))  # the default takes a long time on purpose

class Users(BaseUserDatabase):
    async def get_by_email(self, email):
        return users.get(email.lower())

    async def update(self, user, update_dict):
        vars(user).update(update_dict)
        return user

async def get_user_manager(request: Request):
    manager = UserManager(Users(), request)
    manager.password_helper = passwords
    return manager

strategy = JWTStrategy("long enough to sign tokens with, for tests", 60)
backend = AuthenticationBackend("jwt", BearerTransport("login"), lambda: strategy)
app = FastAPI()
app.include_router(FastAPIUsers(get_user_manager, [backend]).get_auth_router(backend))
app.add_middleware(FairQueueMiddleware, config="ezthrottle.toml" if pathlib.Path("ezthrottle.toml").exists() else None)

def log_in(name, password, address):
    client = TestClient(app, client=(address, 1))
    return client.post("/login", data={"username": name, "password": password}).status_code

def add_user(name):
    users[name] = types.SimpleNamespace(id=uuid.uuid4(), is_active=True, last_login=None)
    reset_password(name)

def reset_password(name):
    users[name].hashed_password = passwords.hash("right")

def unlock(name):
    users[name].last_login = dates.datetime.now(dates.UTC)
"""
CHECKS = """
import itertools
numbers = itertools.count(1)

def new_address():
    return "10.0.{}.{}".format(*divmod(next(numbers), 256))

def new_user():
    name = f"user{next(numbers)}@example.com"
    add_user(name)
    return name

def expect(expected, actual, what):
    if expected != actual:
        raise RuntimeError(f"{what}: {actual}")

def check_address(right, wrong):
    name, address = new_user(), new_address()
    expect([right] * 7, [log_in(name, "right", address) for _ in range(7)], "right passwords count")
    expect([wrong] * 5 + [429] * 5, [log_in(name, "guess", address) for _ in range(10)], "guesses are not limited")
    expect([429, right], [log_in(name, "right", one) for one in (address, new_address())], "the wrong one is locked")

def check_attempts(right, wrong):
    name, address = new_user(), new_address()
    expect([wrong] * 5 + [429], [log_in(name, "guess", address) for _ in range(6)], "guesses are not limited")
    expect(right, log_in(name, "right", new_address()), "another address is locked")

def check_account(right, wrong):
    def tries(name, password, number=1):
        return [log_in(name, password, new_address()) for _ in range(number)]

    name = new_user()
    expect([right] * 12, tries(name, "right", 12), "right passwords count")
    expect([wrong] * 9 + [right], tries(name, "guess", 9) + tries(name, "right"), "nine failures lock")
    for reopen in (reset_password, unlock):
        expect([wrong] * 10 + [429] * 2, tries(name, "guess", 11) + tries(name, "right"), "guesses are not limited")
        expect([right], tries(new_user(), "right"), "another account is locked")
        reopen(name)
        expect([right], tries(name, "right"), "the account stays locked")
    expect([wrong] * 10 + [429], tries(f"nobody{next(numbers)}", "guess", 11), "an unknown name gives itself away")
"""
# Each view comes with its statuses for a right and a wrong password.
TOKEN_VIEWS = "(obtain_auth_token, 200, 400), (TokenObtainPairView.as_view(), 200, 401), (async_login, 200, 401)"
FORMS = '(LoginView.as_view(template_name="admin/login.html"), 302, 200), (admin.site.login, 302, 200)'
SITES = ["django", "fastapi-users"]


def for_each_view(views: str, check: str) -> str:
    return f"for view, right, wrong in [{views}]:\n    serve_view(view)\n    {check}(right, wrong)"


def try_route(read_page: ReadPage, site: str, config: str) -> None:
    if site == "django":
        blocks = [DJANGO_SETTINGS, DJANGO_SITE, CHECKS, for_each_view(TOKEN_VIEWS, "check_address")]
    else:
        blocks = [PLAIN_MANAGER, FASTAPI_SITE, CHECKS, "check_address(200, 400)"]
    read_page("page.md", fenced(*blocks, toml=config))


def try_guard(read_page: ReadPage, site: str, guard: str, config: str = "") -> None:
    if site == "django":
        views = f"{TOKEN_VIEWS}, {FORMS}"
        blocks = [DJANGO_SETTINGS, guard, DJANGO_SITE, CHECKS, for_each_view(views, "check_account")]
    else:
        blocks = [guard, FASTAPI_SITE, CHECKS, "check_account(200, 400)"]
    read_page("page.md", fenced(*blocks, toml=config))


def route_recipe() -> str:
    return recipe(LOGINS, 'path = "/login"')


def guard_recipe(site: str) -> str:
    return recipe(LOGINS, "class GuardedBackend" if site == "django" else "class UserManager")


def test_the_first_recipe_limits_every_view_whatever_its_status(read_page: ReadPage) -> None:
    blocks = [DJANGO_SETTINGS, DJANGO_SITE, CHECKS, for_each_view(f"{TOKEN_VIEWS}, {FORMS}", "check_attempts")]
    read_page("page.md", fenced(*blocks, toml=recipe("docs/quotas.md", 'path = "/login"')))


@pytest.mark.parametrize("site", SITES)
def test_an_address_gets_five_wrong_passwords(read_page: ReadPage, site: str) -> None:
    try_route(read_page, site, route_recipe())


@pytest.mark.parametrize("site", SITES)
def test_control_without_the_status_400_all_guesses_get_in(read_page: ReadPage, site: str) -> None:
    with pytest.raises(AssertionError, match="RuntimeError: guesses are not limited"):
        try_route(read_page, site, route_recipe().replace("400, ", ""))


@pytest.mark.parametrize("has_route_quota", [False, True])
@pytest.mark.parametrize("site", SITES)
def test_ten_failures_in_a_row_lock_an_account_until_it_is_unlocked(
    read_page: ReadPage, site: str, has_route_quota: bool
) -> None:
    try_guard(read_page, site, guard_recipe(site), route_recipe() if has_route_quota else "")


@pytest.mark.parametrize("site", SITES)
def test_control_without_the_last_login_right_passwords_count(read_page: ReadPage, site: str) -> None:
    with pytest.raises(AssertionError, match="RuntimeError: right passwords count"):
        try_guard(read_page, site, guard_recipe(site).replace("known.last_login, ", ""))
