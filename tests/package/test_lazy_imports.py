"""A worker loads only the modules that its configuration uses."""

from __future__ import annotations

import subprocess
import sys

import pytest

SERVE_ONE_REQUEST = """
import sys
from ezthrottle_provider import WSGIFairQueue

def app(environ, start_response):
    start_response("200 OK", [])
    return []

queue = WSGIFairQueue(app, {options})
queue({{"REQUEST_METHOD": "GET", "PATH_INFO": "/", "HTTP_X_API_KEY": "key"}}, lambda *arguments: None).close()
print(*sys.modules)
"""
OPTIONAL = {
    "sqlite3": 'usage_db="usage.db"',
    "tomllib": 'config="ezthrottle.toml"',
    "http_sf": 'tiers={"unverified": {"quota": "5/day"}}',
    "ezthrottle_provider.inbound.identity.resolver": "resolve=lambda key: None",
    "ezthrottle_provider.inbound.concurrency.shadow_mode": "enforce=False",
}
NEVER = ("redis", "limits", "aiohttp", "click", "jinja2", "difflib", "ezthrottle_provider.inbound.quotas.billing")


def modules_after_a_request(options, folder):
    command = [sys.executable, "-c", SERVE_ONE_REQUEST.format(options=options)]
    return set(subprocess.run(command, cwd=folder, capture_output=True, text=True, check=True).stdout.split())


@pytest.mark.slow
def test_default_configuration_loads_no_optional_module(tmp_path):
    assert set() == modules_after_a_request("", tmp_path) & {*OPTIONAL, *NEVER}


@pytest.mark.slow
def test_control_each_optional_module_is_loaded_when_it_is_used(tmp_path):
    (tmp_path / "ezthrottle.toml").write_text("[inbound]\n")
    assert set(OPTIONAL) <= modules_after_a_request(", ".join(OPTIONAL.values()), tmp_path)
