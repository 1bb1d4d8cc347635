"""The errors and warnings of ``manage.py check`` and ``manage.py ezthrottle``."""

import io
from contextlib import closing

import pytest
from django.core.checks import run_checks
from django.core.management import call_command
from django.core.management.base import CommandError
from django.test import override_settings

from ezthrottle_provider import Customer, Provider
from testsupport.frameworks.django_project import FAIR_QUEUE

pytestmark = pytest.mark.unit

AUTHENTICATION = "django.contrib.auth.middleware.AuthenticationMiddleware"
UPDATE_CACHE = "django.middleware.cache.UpdateCacheMiddleware"


class CorsMiddleware:
    """Stands in for that of django-cors-headers, by its name."""

    def __init__(self, get_response):
        self.get_response = get_response


CorsMiddleware.__module__ = "corsheaders.middleware"


class OwnCors(CorsMiddleware):
    pass


def message_ids(*middleware, deploy=False, **config):
    """Return the ids of the messages of our checks."""
    return [message.id for message in messages(*middleware, deploy=deploy, **config)]


def messages(*middleware, deploy=False, **config):
    with override_settings(MIDDLEWARE=list(middleware or [FAIR_QUEUE]), EZTHROTTLE=config):
        return run_checks(tags=["ezthrottle"], include_deployment_checks=deploy)


def test_documented_setup_passes_the_checks():
    cors = f"{__name__}.OwnCors"
    assert [] == message_ids(UPDATE_CACHE.replace("Update", "FetchFrom"), cors, FAIR_QUEUE, AUTHENTICATION)
    assert [] == message_ids(cors, AUTHENTICATION, FAIR_QUEUE, identify="user")


def test_each_config_error_is_reported_with_its_location(tmp_path):
    file = tmp_path / "ezthrottle.toml"
    file.write_text("[inbound]\nmax_wait = -1\n")
    first, second = messages(config=file, max_concurent=8)
    assert {"ezthrottle.E001"} == {first.id, second.id}
    hints = {message.msg: message.hint for message in (first, second)}
    (unknown,) = (text for text in hints if "max_concurent" in text)
    assert "did you mean" in unknown
    assert "E007, in: framework settings" == hints.pop(unknown)
    assert [f"E003, in: {file}:2"] == list(hints.values())


def test_unimportable_resolver_is_an_error():
    assert ["ezthrottle.E001"] == message_ids(resolve="no_such_module:customer")
    assert [] == message_ids(resolve=f"{__name__}:customer")


def customer(key):
    return Customer("acme")


def test_redis_needs_no_secret_beyond_secret_key():
    shared = {"redis_url": "redis://127.0.0.1:1"}
    assert [] == message_ids(**shared)
    assert ["ezthrottle.E001"] == message_ids(**shared, max_concurrent=0)
    assert ["ezthrottle.E001"] == message_ids(**shared, secret="env:NOT_THERE")


def test_check_logs_no_config_warnings(caplog):
    assert [] == message_ids(identify="bearer")
    assert [] == caplog.records
    assert [] == message_ids(identify="bearer", deploy=True)  # the app may call set_customer


def test_check_writes_no_file(tmp_path):
    assert [] == message_ids(usage_db=str(tmp_path / "usage.db"))
    assert [] == list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("middleware", "config", "ids"),
    [
        ([AUTHENTICATION], {}, ["W001"]),
        ([FAIR_QUEUE], {"identify": "user"}, ["E002"]),
        ([FAIR_QUEUE, AUTHENTICATION], {"identify": "user"}, ["E003"]),
        ([FAIR_QUEUE, AUTHENTICATION], {}, []),
        ([FAIR_QUEUE, f"{__name__}.OwnCors"], {}, ["W002"]),
        ([UPDATE_CACHE, FAIR_QUEUE], {}, ["W003"]),
        ([FAIR_QUEUE, UPDATE_CACHE], {}, []),
        ([UPDATE_CACHE, AUTHENTICATION, FAIR_QUEUE], {"identify": "user"}, []),  # cached for each session by itself
        ([FAIR_QUEUE, "no.such.Middleware"], {}, []),  # Django reports that itself
    ],
)
def test_wrong_middleware_order_is_reported(middleware, config, ids):
    assert [f"ezthrottle.{id_}" for id_ in ids] == message_ids(*middleware, **config)


def test_config_warnings_are_reported_only_with_deploy():
    assert [] == message_ids(enforce=False)
    (warning,) = messages(enforce=False, deploy=True)
    assert "ezthrottle.W004" == warning.id
    assert warning.hint.startswith("W008")


# manage.py ezthrottle


@pytest.mark.usefixtures("state_dir")
def test_commands_without_redis_succeed_only_while_the_app_runs():
    output = io.StringIO()
    with override_settings(EZTHROTTLE={"namespace": "shop"}):
        with pytest.raises(CommandError, match="there are no processes of the namespace shop"):
            call_command("ezthrottle", "on")
        with closing(Provider(namespace="shop")) as app:
            app.runtime.lifecycle.start_blocking()
            call_command("ezthrottle", "off", stdout=output)
            call_command("ezthrottle", "status", stdout=output)
    assert (True, 2) == (app.runtime.current.is_off, output.getvalue().count("1 process of the namespace shop"))


def test_command_reports_config_errors_and_a_missing_subcommand():
    with override_settings(EZTHROTTLE={"max_concurrent": -8}), pytest.raises(CommandError, match="E003"):
        call_command("ezthrottle", "status")
    with pytest.raises(CommandError, match="status"):
        call_command("ezthrottle", stdout=io.StringIO())
