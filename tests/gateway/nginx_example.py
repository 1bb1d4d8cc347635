"""Runs the nginx configs of examples/gateway, with local ports and a certificate of their own."""

import shutil
import ssl
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import pytest

from testsupport.helpers import ROOT, nginx_user, unused_port
from testsupport.servers import listening

EXAMPLE = ROOT / "examples" / "gateway"
MAKE_CERTIFICATE = (
    "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -subj /CN=127.0.0.1 "
    "-addext subjectAltName=IP:127.0.0.1 -keyout gateway.key -out gateway.crt"
)


class Nginx(NamedTuple):
    """An nginx with both configs."""

    public_url: str  # of nginx.conf
    tls: ssl.SSLContext  # trusts its certificate
    client_url: str  # of ollama-client.conf, which sends to ``public_url``


@contextmanager
def nginx_before(folder: Path, gateway_url: str, key: str = "") -> Iterator[Nginx]:
    if not (shutil.which("nginx") and shutil.which("openssl")):
        pytest.skip("nginx and openssl must be on PATH")
    subprocess.run(MAKE_CERTIFICATE.split(), cwd=folder, capture_output=True, check=True)

    public_address = f"127.0.0.1:{unused_port()}"
    client_port = unused_port()
    local_values = {
        "http://127.0.0.1:4100": gateway_url,
        "127.0.0.1:11435": f"127.0.0.1:{client_port}",
        "listen 443": f"listen {public_address}",
        "https://llm.example.com": f"https://{public_address}",
        "certs/ca-certificates.crt": "gateway.crt",
        "/etc/ssl": str(folder),
        "YOUR_KEY": key,
    }
    servers = (EXAMPLE / "nginx.conf").read_text() + (EXAMPLE / "ollama-client.conf").read_text()
    for example, local in local_values.items():
        assert example in servers
        servers = servers.replace(example, local)

    paths = "".join(f"{kind}_temp_path {kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    (folder / "nginx.conf").write_text(f"events {{}} http {{ access_log access.log; {paths}\n{servers} }}")
    settings = f"{nginx_user(folder)} daemon off; master_process off; pid nginx.pid; error_log stderr;"
    with listening(folder, client_port, "nginx", "-p", folder, "-c", "nginx.conf", "-g", settings) as server:
        yield Nginx(f"https://{public_address}", ssl.create_default_context(cafile=folder / "gateway.crt"), server.url)
