"""A self-signed certificate for loopback, created with ``openssl`` and valid for one day."""

import shutil
import ssl
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from .endpoint import ServerError

_OPENSSL_TIMEOUT_S: Final = 20.0
# A config file, because the openssl of macOS (LibreSSL) lacks some command-line options. Python 3.13 and later
# reject a certificate without the X.509 extensions below.
_REQUEST: Final = """
[req]
prompt = no
distinguished_name = name
x509_extensions = extensions
[name]
CN = 127.0.0.1
[extensions]
subjectAltName = IP:127.0.0.1, {names}
basicConstraints = critical, CA:TRUE
keyUsage = critical, keyCertSign, digitalSignature
subjectKeyIdentifier = hash
authorityKeyIdentifier = keyid
"""


@dataclass(frozen=True, slots=True)
class Certificate:
    """A certificate and its key, as PEM files. Clients use the certificate as their CA."""

    certificate: Path
    key: Path

    @classmethod
    def make(cls, folder: Path, *, names: Sequence[str] = ("localhost",)) -> Certificate:
        """Create a certificate for 127.0.0.1 and the DNS ``names`` in ``folder``. Raises ``ServerError`` on failure."""
        openssl = shutil.which("openssl")
        if openssl is None:
            raise ServerError(
                "a server with TLS needs a certificate, and there is no openssl on PATH to make one: install it"
            )

        made = cls(folder / "certificate.pem", folder / "key.pem")
        request = folder / "request.conf"
        request.write_text(_REQUEST.format(names=", ".join(f"DNS:{name}" for name in names)), encoding="utf-8")
        done = subprocess.run(
            [
                openssl,
                *"req -x509 -newkey rsa:2048 -sha256 -nodes -days 1".split(),
                *("-config", request, "-keyout", made.key, "-out", made.certificate),
            ],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=_OPENSSL_TIMEOUT_S,
            check=False,
        )
        if done.returncode:
            raise ServerError(f"openssl could not make a certificate: {done.stderr.decode(errors='replace')[-500:]}")
        return made

    def context(self) -> ssl.SSLContext:
        """Return a server-side TLS context with this certificate."""
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        context.load_cert_chain(self.certificate, self.key)
        return context
