"""Jobs download files from an API that redirects each to a host with a configured rate."""

import threading
import time
from http.server import BaseHTTPRequestHandler, HTTPServer

from ezthrottle_provider import EZThrottle


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(302 if self.server is api else 200)
        self.send_header("Location", f"http://127.0.0.1:{files.server_port}{self.path}")
        self.end_headers()

    def log_message(self, *details):
        pass


api, files = (HTTPServer(("127.0.0.1", 0), Handler) for _ in range(2))
for server in (api, files):
    threading.Thread(target=server.serve_forever, daemon=True).start()

host = f"127.0.0.1:{api.server_port}"
destinations = {host: {"rps": 500}, f"127.0.0.1:{files.server_port}": {"rps": 5}}
with EZThrottle(allow_private=True, grace=1, destinations=destinations) as client:
    began_at = time.monotonic()
    receipts = client.submit_many([{"url": f"http://{host}/files/{number}"} for number in range(4)])
    print([client.wait(one["job_id"], timeout=100).ok for one in receipts])
    print("kept to the rate of the download host:", time.monotonic() - began_at > 0.5)
