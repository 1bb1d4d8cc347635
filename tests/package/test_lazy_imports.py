"""A worker loads only the parts that its app uses, and loads them before its requests."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.package.served_app import DOORS

pytestmark = pytest.mark.slow

INBOUND = "ezthrottle_provider.inbound"
QUOTAS = f"{INBOUND}.quotas.enforcement"
# Frameworks import modules of their own in a request. Only this library asks for these packages.
OUR_PACKAGES = ("http_sf", "limits", "msgspec", "redis", "difflib", "sqlite3", "tomllib")
OPTIONAL = {
    *("aiohttp", "http_sf", "limits", "redis", "tomllib"),
    *("ezthrottle_provider.dashboard", "ezthrottle_provider.outbound", "ezthrottle_provider.sharing.sync_thread"),
    *(QUOTAS, "ezthrottle_provider.ledger.ledger"),
    *(f"{INBOUND}.identity.resolver", f"{INBOUND}.concurrency.dry_run", f"{INBOUND}.wiring.unmatched_routes"),
}
ONLY_WITH_A_FRAMEWORK = {"anyio", "click", "difflib", "django", "fastapi", "flask", "jinja2", "sqlite3", "starlette"}

# The first request runs, the second queues, the third finds the queue full, and the fourth runs.
USUAL = [200, 200, 429, 200]
OVER_QUOTA = [200, 200, 429, 429]
TWO_A_DAY = {"tiers": {"unverified": {"quota": "2/day"}}}
ROLLING = {"quota": "2/hour", "strategy": "moving-window"}
TAKE_QUOTA = {
    "setup": "from ezthrottle_provider import take_quota",
    "handler": 'take_quota(request, {"logins": 1}, key="ada", quota="2/hour")',
}
APP_POOL = {
    "setup": "import sqlalchemy; engine = sqlalchemy.create_engine('sqlite:///app.db'); engine.connect().close()",
    "handler": "with engine.connect() as connection: connection.exec_driver_sql('select 1')",
}
RESOLVE = "from ezthrottle_provider import Customer\ndef resolve(key): return Customer('acme', quota='2/day')"


def run(folder, door, **case):
    command = [sys.executable, Path(__file__).with_name("served_app.py"), door, json.dumps(case)]
    # An unknown variable with the library's prefix loads what suggests a correction.
    env = {name: value for name, value in os.environ.items() if not name.startswith("EZTHROTTLE_TEST_")}
    done = subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True, timeout=120, check=False)
    assert 0 == done.returncode, done.stderr
    return json.loads(done.stdout)


def imported_in_requests(result):
    """Return the modules that this library has asked for during the requests."""
    return [name for name in result["in_requests"] if "ezthrottle" in name or name.startswith(OUR_PACKAGES)]


def test_importing_the_package_loads_neither_direction():
    program = "import sys, ezthrottle_provider; print(*sys.modules)"
    modules = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout.split()
    ours = {name.partition(".")[2] for name in modules if name.startswith("ezthrottle_provider.")}
    internal = {"internal", "internal.escaping", "internal.extras", "internal.quota_notation", "internal.records"}
    assert ours <= {"customers", "errors", *internal}


def test_fastapi_is_not_imported_and_gets_its_429s_documented_if_the_app_imports_it_later():
    program = """if True:
        import sys
        from starlette_ezthrottle import FairQueueMiddleware
        print("fastapi" in sys.modules)

        from fastapi import FastAPI
        app = FastAPI()
        app.add_middleware(FairQueueMiddleware, tiers={"default": {"quota": "2/day"}})
        app.get("/")(lambda: None)
        print(*app.openapi()["paths"]["/"]["get"]["responses"])
    """
    printed = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout
    assert ["False", "200", "429"] == printed.split()


@pytest.mark.parametrize("door", DOORS)
def test_default_app_loads_no_optional_part_and_nothing_in_a_request(tmp_path, door):
    result = run(tmp_path, door)

    unwanted = OPTIONAL | ONLY_WITH_A_FRAMEWORK if door.startswith("bare") else OPTIONAL
    assert set() == unwanted & set(result["at_startup"])
    assert (USUAL, []) == (result["statuses"], imported_in_requests(result))


@pytest.mark.parametrize(
    ("door", "case", "module", "statuses"),
    [
        *((door, {"config": TWO_A_DAY}, QUOTAS, OVER_QUOTA) for door in ("bare_wsgi", "bare_asgi")),
        *((door, {"policy": ROLLING}, QUOTAS, OVER_QUOTA) for door in ("fastapi", "flask", "django_wsgi")),
        *((door, TAKE_QUOTA, QUOTAS, OVER_QUOTA) for door in ("bare_wsgi", "fastapi")),
        *((door, APP_POOL, "pools_ezthrottle.sqlalchemy_pools", USUAL) for door in DOORS),
        *(
            (door, {"config": {"exempt": ["/wrok"]}}, f"{INBOUND}.wiring.unmatched_routes", USUAL)
            for door in ("fastapi", "flask", "django_wsgi")
        ),
    ],
)
def test_part_is_loaded_at_startup_and_nothing_in_a_request(tmp_path, door, case, module, statuses):
    result = run(tmp_path, door, **case)
    assert module in result["at_startup"]
    assert (statuses, []) == (result["statuses"], imported_in_requests(result))


SETTINGS = {
    "a tier's limit": ({"config": {"tiers": {"unverified": {"max_concurrent": 5}}}}, "http_sf", USUAL),
    "a tier's strategy": ({"config": {"tiers": {"unverified": ROLLING}}}, QUOTAS, OVER_QUOTA),
    "a path's quota": ({"config": {"routes": [{"path": "/work", "quota": "2/day"}]}}, QUOTAS, OVER_QUOTA),
    "usage_db": ({"config": {"usage_db": "usage.db"}, **TAKE_QUOTA}, "sqlite3", OVER_QUOTA),
    "a dry run": ({"config": {"enforce": False}}, f"{INBOUND}.concurrency.dry_run", [200] * 4),
    "the dashboard": (
        {"change": "provider.page(token='a token that is long')"},
        "ezthrottle_provider.dashboard",
        USUAL,
    ),
    "an update": ({"change": f"provider.update(**{TWO_A_DAY})"}, QUOTAS, OVER_QUOTA),
    "resolve": ({"setup": RESOLVE, "change": "provider.update(resolve=resolve)"}, QUOTAS, OVER_QUOTA),
    "an operator's limit": ({"change": "provider.limit('acme', rps=5)"}, "http_sf", USUAL),
    "a pause": ({"change": "provider.pause('acme')"}, QUOTAS, USUAL),
    "a new plan": ({"setup": RESOLVE, "change": "provider.change(resolve(''))"}, QUOTAS, USUAL),
    "set_customer": (
        {
            "setup": "from ezthrottle_provider import Customer, set_customer",
            "handler": "set_customer(request, Customer('acme', quota='2/day')); provider.usage('acme')",
        },
        QUOTAS,
        OVER_QUOTA,
    ),
}


@pytest.mark.parametrize(("case", "module", "statuses"), SETTINGS.values(), ids=SETTINGS)
def test_setting_loads_its_part_before_the_next_request(tmp_path, case, module, statuses):
    # A pause or a limit must not reach the next test through the default folder.
    config = {"state_dir": str(tmp_path), **case.get("config", {})}
    result = run(tmp_path, "bare_wsgi", **{**case, "config": config})
    assert module in result["at_startup"]
    assert (statuses, []) == (result["statuses"], result["in_requests"])


def test_redis_is_loaded_at_startup_and_nothing_in_a_request(tmp_path, own_server):
    config = {"redis_url": own_server.url, "secret": "a secret that is long enough to pass", **TWO_A_DAY}
    result = run(tmp_path, "bare_wsgi", config=config)
    assert "redis" in result["at_startup"]
    assert (OVER_QUOTA, []) == (result["statuses"], imported_in_requests(result))


def test_config_file_loads_its_parser(tmp_path, monkeypatch):
    (tmp_path / "ezthrottle.toml").write_text("[inbound]\n")
    monkeypatch.setenv("EZTHROTTLE_CONFIG", "ezthrottle.toml")
    assert "tomllib" in run(tmp_path, "flask")["at_startup"]


@pytest.mark.parametrize("door", ["bare_asgi", "flask"])
def test_control_a_part_that_a_handler_imports_is_found(tmp_path, door):
    result = run(tmp_path, door, handler="from ezthrottle_provider import take_quota")
    assert {QUOTAS, "http_sf"} <= set(imported_in_requests(result))
