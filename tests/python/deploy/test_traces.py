"""A node that has only the standard `OTEL_*` variables, and a collector behind a private authority."""

import os
import ssl
import subprocess
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from machines import DEADLINE, ZMESH, run

# The path, the tenant header and the body of each request.
Requests = list[tuple[str, str, bytes]]


@pytest.fixture
def collector(tmp_path: Path) -> Iterator[tuple[int, Requests]]:
    """Returns its port and what it receives. It demands a client certificate."""
    new = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes"]
    signed = ["-CA", "ca.pem", "-CAkey", "ca.key", "-addext", "basicConstraints=CA:FALSE"]
    signed += ["-addext", "subjectAltName=IP:127.0.0.1"]
    for name, issuer in ("ca", []), ("other", []), ("collector", signed), ("node", signed):
        run(
            *new,
            *issuer,
            "-subj",
            f"/CN={name}",
            "-keyout",
            f"{name}.key",
            "-out",
            f"{name}.pem",
            cwd=tmp_path,
        )
    received: Requests = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            received.append((self.path, self.headers["X-Tenant"], body))
            self.send_response(200)
            self.send_header("Content-Length", "0")
            self.end_headers()

    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=tmp_path / "ca.pem")
    tls.verify_mode = ssl.CERT_REQUIRED
    tls.load_cert_chain(tmp_path / "collector.pem", tmp_path / "collector.key")
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever).start()
        yield server.server_port, received
        server.shutdown()


@pytest.mark.parametrize(
    ("variables", "is_exported"),
    [
        ({"OTEL_EXPORTER_OTLP_CERTIFICATE": "ca.pem", "SSL_CERT_FILE": "other.pem"}, True),
        ({"SSL_CERT_FILE": "ca.pem"}, True),
        ({"SSL_CERT_FILE": "other.pem"}, False),
        ({"SSL_CERT_FILE": "ca.pem", "OTEL_SDK_DISABLED": "true"}, False),
        ({"SSL_CERT_FILE": "ca.pem", "OTEL_TRACES_SAMPLER": "always_off"}, False),
    ],
)
def test_spans_are_exported_as_the_variables_say(
    tmp_path: Path, collector: tuple[int, Requests], variables: dict[str, str], is_exported: bool
) -> None:
    port, received = collector
    environment = {
        **os.environ,
        "OTEL_EXPORTER_OTLP_ENDPOINT": f"https://127.0.0.1:{port}/otlp",
        "OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE": "node.pem",
        "OTEL_EXPORTER_OTLP_CLIENT_KEY": "node.key",
        "OTEL_EXPORTER_OTLP_HEADERS": "x-tenant=shop",
        "OTEL_RESOURCE_ATTRIBUTES": "deployment.environment=staging",
        "OTEL_SERVICE_NAME": "checkout",
        **variables,
    }
    serve = [str(ZMESH), "serve", "--id", "a", "--data-dir", "data", "--http", "127.0.0.1:7780"]
    with subprocess.Popen(serve, cwd=tmp_path, env=environment, stdout=subprocess.PIPE, text=True) as node:
        try:
            assert node.stdout and node.stdout.readline().startswith("ready")
            run("curl", "-fsS", "--retry", "30", "-X", "PUT", "--data", "v", "127.0.0.1:7780/v1/keys/k")
        finally:
            # A node that stops sends its remaining spans.
            node.terminate()
        assert node.wait(DEADLINE) == 0
    assert bool(received) == is_exported
    for path, tenant, body in received:
        assert (path, tenant) == ("/otlp/v1/traces", "shop")
        assert b"checkout" in body and b"staging" in body
