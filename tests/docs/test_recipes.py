"""The manual's recipes for Django's logins and Flask's static files, in real apps. Each has a control that fails."""

from collections.abc import Callable

import pytest

from .blocks import LOGINS, ROOT, fenced, recipe

pytestmark = pytest.mark.slow

ReadPage = Callable[[str, str], None]

DJANGO_SITE = """
from mysite import *

INSTALLED_APPS += ["django.contrib.admin", "django.contrib.messages", "django_ezthrottle"]
MIDDLEWARE += ["django_ezthrottle.middleware.FairQueueMiddleware"]
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]  # the default takes a long time on purpose
STATIC_URL = "/static/"
TEMPLATES = [{"BACKEND": "django.template.backends.django.DjangoTemplates", "APP_DIRS": True}]
EZTHROTTLE = {"config": "ezthrottle.toml"} if (BASE_DIR / "ezthrottle.toml").exists() else {}
serve(globals())

import mysite
from django.contrib import admin
from django.contrib.auth.models import User
from django.contrib.auth.views import LoginView
from django.core.management import call_command
from django.test import Client
from django.urls import path
from django_ezthrottle.decorators import policy

call_command("migrate", verbosity=0)
User.objects.create_superuser("anna", password="right")
"""
WITH_LOGIN_VIEW = """
URL = "/login/"
mysite.urlpatterns += [path("admin/", admin.site.urls), path("login/", Login.as_view(template_name="admin/login.html"))]
"""
WITH_ADMIN = """
URL = "/admin/login/"
mysite.urlpatterns += [path("admin/", admin.site.urls)]
"""
ONLY_WRONG_PASSWORDS_COUNT = """
def log_in(password, address="192.0.2.1"):
    return Client(REMOTE_ADDR=address).post(URL, {"username": "anna", "password": password}).status_code

def show_form():
    return Client(REMOTE_ADDR="192.0.2.1").get(URL).status_code

def expect(expected, actual, what):
    if expected != actual:
        raise RuntimeError(f"{what}: {actual}")

expect([200] * 7, [show_form() for _ in range(7)], "showing the form counts")
expect([302] * 7, [log_in("right") for _ in range(7)], "right passwords count")
expect([200] * 5 + [429], [log_in("wrong") for _ in range(6)], "wrong passwords are not limited")
expect([429, 200, 302], [log_in("right"), show_form(), log_in("right", "192.0.2.2")], "the wrong ones are locked out")
"""

FLASK_SITE = """
from pathlib import Path
from flask import Blueprint, Flask
from flask_ezthrottle import FairQueue

Path("assets").mkdir()
Path("assets/site.css").write_text("body {}")
assets = Path("assets").resolve()

app = Flask("shop", static_folder=assets, static_url_path="/static")
queue = FairQueue(app, tiers={"unverified": {"quota": "2/hour"}})
outer = Blueprint("admin", "shop", url_prefix="/admin", static_folder=assets, static_url_path="/files")
inner = Blueprint("reports", "shop", url_prefix="/reports", static_folder=assets, static_url_path="/static")
outer.add_url_rule("/is-static", "is_static", lambda: "a view")
outer.register_blueprint(inner)
app.register_blueprint(outer)
"""
ONLY_VIEWS_COUNT = """
def statuses(path):
    return [app.test_client().get(path, buffered=True).status_code for _ in range(3)]

for folder in ("/static", "/admin/files", "/admin/reports/static"):
    if [200] * 3 != statuses(f"{folder}/site.css"):
        raise RuntimeError(f"files count in {folder}")
assert [200, 200, 429] == statuses("/admin/is-static")
assert [200] * 3 == statuses("/admin/files/site.css")
"""


def try_login_view(read_page: ReadPage, view: str) -> None:
    read_page("page.md", fenced(DJANGO_SITE, view, WITH_LOGIN_VIEW, ONLY_WRONG_PASSWORDS_COUNT))


def try_admin(read_page: ReadPage, config: str) -> None:
    read_page("page.md", fenced(DJANGO_SITE, WITH_ADMIN, ONLY_WRONG_PASSWORDS_COUNT, toml=config))


def test_djangos_login_view_counts_only_wrong_passwords(read_page: ReadPage) -> None:
    try_login_view(read_page, recipe(LOGINS, "LoginView"))


@pytest.mark.parametrize(
    ("old", "new", "fault"),
    [("[200]", "[401]", "wrong passwords are not limited"), ('"post"', '"dispatch"', "showing the form counts")],
)
def test_control_another_status_or_method_fails_on_the_login_view(
    read_page: ReadPage, old: str, new: str, fault: str
) -> None:
    with pytest.raises(AssertionError, match=f"RuntimeError: {fault}"):
        try_login_view(read_page, recipe(LOGINS, "LoginView").replace(old, new))


def test_djangos_admin_counts_only_wrong_passwords(read_page: ReadPage) -> None:
    try_admin(read_page, recipe(LOGINS, "/admin/login/"))


def test_control_without_methods_the_admins_form_counts(read_page: ReadPage) -> None:
    with pytest.raises(AssertionError, match="RuntimeError: showing the form counts"):
        try_admin(read_page, recipe(LOGINS, "/admin/login/").replace('methods = ["POST"]', ""))


def test_static_files_of_a_flask_app_and_its_blueprints_are_in_no_quota(read_page: ReadPage) -> None:
    read_page("page.md", fenced(FLASK_SITE, recipe("docs/frameworks.md", "exempt_static"), ONLY_VIEWS_COUNT))


def test_control_exempting_the_apps_static_path_misses_the_blueprints(read_page: ReadPage) -> None:
    by_path = 'app.config["EZTHROTTLE_EXEMPT"] = ["/static/*"]'
    with pytest.raises(AssertionError, match="RuntimeError: files count in /admin/files"):
        read_page("page.md", fenced(FLASK_SITE, by_path, ONLY_VIEWS_COUNT))


def test_the_recipes_for_an_apps_tests_run(read_page: ReadPage) -> None:
    # The rest of the page floods a server, which is left to the extended tests.
    text, _ = (ROOT / "docs/testing.md").read_text(encoding="utf-8").split("## Noisy-neighbour tests")
    read_page("docs/testing.md", text)
