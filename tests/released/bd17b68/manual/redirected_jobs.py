"""Jobs download files from an API that redirects each to a host without a configured or announced limit."""

import threading
import time
from collections import Counter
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
with EZThrottle(allow_private=True, grace=1, destinations={host: {"rps": 500, "max_concurrent": 4}}) as client:
    receipts = client.submit_many([{"url": f"http://{host}/files/{number}"} for number in range(100)])
    # They need a fraction of a second at the API's rate, and 50 seconds at two a second.
    deadline = time.monotonic() + 40
    print(Counter(client.wait(one["job_id"], timeout=deadline - time.monotonic()).ok for one in receipts))
