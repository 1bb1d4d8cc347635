"""An API for the recipes of SDKs: it rejects one request with a 429, and gives all others one answer."""

import json
import os
import ssl
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

PAUSE_S = 1


def limited_api(
    answer: object, headers: dict[str, str] | None = None, rejected: int = 1, bodies: list[bytes] | None = None
) -> tuple[str, list[float]]:
    """Start the API with TLS. Return its URL, and the list of the times at which requests arrive.

    The body of each request is added to ``bodies``.
    """
    arrivals: list[float] = []

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def respond(self) -> None:
            arrivals.append(time.monotonic())
            sent = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            if bodies is not None:
                bodies.append(sent)
            is_rejected = len(arrivals) == rejected
            body = json.dumps({"ok": False, "error": {"message": "slow down"}} if is_rejected else answer).encode()
            self.send_response(429 if is_rejected else 200)
            for name, value in ({"Retry-After": str(PAUSE_S)} if is_rejected else headers or {}).items():
                self.send_header(name, value)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        do_GET = do_POST = respond  # noqa: N815 - the names that the library asks for

    certificate = Path(os.environ["SSL_CERT_FILE"])
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, certificate.with_name("key.pem"))
    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    server.socket = context.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return f"https://127.0.0.1:{server.server_address[1]}", arrivals
