"""The example for Docker Compose, as far as it can be tried without containers: its files fit together."""

from __future__ import annotations

import ipaddress
import re
import shutil
import subprocess
from urllib.parse import urlsplit

import pytest
import yaml

from ezthrottle_provider.config import examine
from testsupport.helpers import ROOT, nginx_user

pytestmark = pytest.mark.unit

FOLDER = ROOT / "examples" / "compose"

if not FOLDER.exists():  # the wheel is tested without the checkout's examples
    pytest.skip("the examples are in the checkout, not in the wheel", allow_module_level=True)

COMPOSE = yaml.safe_load((FOLDER / "compose.yaml").read_text(encoding="utf-8"))
SERVICES = COMPOSE["services"]
NGINX = re.sub(r"#.*", "", (FOLDER / "nginx.conf").read_text(encoding="utf-8"))
DOCKERFILE = (FOLDER / "Dockerfile").read_text(encoding="utf-8")

# Of the Compose specification, what is used here; a key that is misspelt would be an error only with Docker at hand.
KEYS = {
    "": {"services", "networks"},
    "services": set("build command depends_on deploy environment healthcheck image networks ports volumes".split()),
    "build": {"context", "dockerfile"},
    "deploy": {"replicas"},
    "depends_on": {"condition"},
    "healthcheck": {"test", "interval"},
    "networks": {"internal", "ipam"},
    "ipam": {"config"},
}


def strange_keys(compose):
    """Keys that the specification does not have at their place."""
    services = compose["services"].values()
    places = [("", compose), *(("services", service) for service in services)]
    places += [
        (key, service[key]) for service in services for key in ("build", "deploy", "healthcheck") if key in service
    ]
    places += [
        ("depends_on", condition) for service in services for condition in service.get("depends_on", {}).values()
    ]
    places += [("networks", network or {}) for network in compose["networks"].values()]
    places += [("ipam", network["ipam"]) for network in compose["networks"].values() if network and "ipam" in network]
    return sorted({key for place, table in places for key in table.keys() - KEYS[place]})


def test_compose_file_uses_only_keys_of_the_specification():
    assert [] == strange_keys(COMPOSE)
    assert ["replica"] == strange_keys({"services": {"api": {"deploy": {"replica": 3}}}, "networks": {}})


def test_services_name_each_other_and_files_that_exist():
    for service in SERVICES.values():
        assert set(service["networks"]) <= set(COMPOSE["networks"])
        for needed, how in service.get("depends_on", {}).items():
            assert "service_healthy" == how["condition"]
            assert "healthcheck" in SERVICES[needed]
        for volume in service.get("volumes", ()):
            assert (FOLDER / volume.partition(":")[0]).is_file()
    build = SERVICES["api"]["build"]
    context = (FOLDER / build["context"]).resolve()
    assert (ROOT, FOLDER / "Dockerfile") == (context, context / build["dockerfile"])
    copied = [word for line in re.findall(r"^COPY (.*) \S+$", DOCKERFILE, flags=re.MULTILINE) for word in line.split()]
    assert "examples/compose/ezthrottle.toml" in copied
    assert [] == [pattern for pattern in copied if not list(ROOT.glob(pattern))]


def test_compose_config_has_no_errors_or_warnings():
    given = SERVICES["api"]["environment"] | {"EZTHROTTLE_SECRET": 64 * "a"}
    found = examine(FOLDER / "ezthrottle.toml", environ=given)
    assert ((), ()) == (found.problems, found.warnings)
    assert urlsplit(found.config.redis_url).hostname in SERVICES


def test_the_app_trusts_the_network_of_nginx_and_reads_the_header_that_nginx_sets():
    config = examine(FOLDER / "ezthrottle.toml", redis_url=None, secret=64 * "a").config
    ((shared,),) = [set(SERVICES["nginx"]["networks"]) & set(SERVICES["api"]["networks"])]
    (subnet,) = COMPOSE["networks"][shared]["ipam"]["config"]
    assert (ipaddress.ip_network(subnet["subnet"]),) == config.trusted_proxies
    headers = {name.lower(): value for name, value in re.findall(r"proxy_set_header (\S+) (\S+);", NGINX)}
    assert "$remote_addr" == headers.pop(config.client_header)  # and not $proxy_add_x_forwarded_for, which appends
    assert [] == [name for name, value in headers.items() if "addr" in value or "forwarded" in value]


def test_nginx_proxies_to_the_port_of_the_app():
    assert ["api:8000"] == re.findall(r"server (\S+:\d+);", NGINX)
    assert '"0.0.0.0:8000"' in DOCKERFILE
    assert NGINX.count("{") == NGINX.count("}")
    assert [] == [line for line in map(str.strip, NGINX.splitlines()) if line and line[-1] not in "{};"]


@pytest.mark.skipif(shutil.which("nginx") is None, reason="there is no nginx here")
def test_nginx_accepts_its_config(tmp_path):
    folders = "".join(f"{kind}_temp_path {kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    here = NGINX.replace("server api:8000", "server 127.0.0.1:8000").replace("listen 80", "listen unix:nginx.socket")
    config = tmp_path / "nginx.conf"
    settings = f"{nginx_user(tmp_path)} pid nginx.pid; error_log stderr;"

    def tried(text):
        config.write_text(text.replace("http {", "http { access_log off; " + folders), encoding="utf-8")
        command = ["nginx", "-t", "-p", str(tmp_path), "-c", str(config), "-g", settings]
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)

    accepted = tried(here)
    assert 0 == accepted.returncode, accepted.stderr
    assert 0 != tried(here.replace("proxy_set_header", "proxy_add_header")).returncode
