"""The health probe of `zmesh-worker`."""

from __future__ import annotations

import http.server
import threading
from typing import Callable


def serve(host: str, port: int, is_healthy: Callable[[], bool]) -> None:
    """Answers every GET with 200 or 503, in the background. Raises `OSError` if the address is taken."""

    class Probe(http.server.BaseHTTPRequestHandler):
        timeout = 5

        def do_GET(self) -> None:
            status, text = (200, b"ok\n") if is_healthy() else (503, b"no process takes jobs\n")
            self.send_response(status)
            self.send_header("Content-Type", "text/plain")
            self.end_headers()
            self.wfile.write(text)

        def log_message(self, *_: object, **__: object) -> None:
            """Probes arrive every few seconds, and would bury the lines about jobs."""

    server = http.server.ThreadingHTTPServer((host, port), Probe)
    threading.Thread(target=server.serve_forever, name="zmesh health", daemon=True).start()
