"""The gateway under a sub-path of an nginx that terminates TLS."""

from __future__ import annotations

import contextlib
import json
import re
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urljoin

import pytest
from conftest import Start, certificate, curl, until


@contextlib.contextmanager
def nginx(folder: Path, port: int, location: str) -> Iterator[None]:
    kinds = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
    paths = " ".join(f"{kind}_temp_path {folder}/{kind};" for kind in kinds)
    tls = f"ssl_certificate {folder}/cert; ssl_certificate_key {folder}/key;"
    server = f"server {{ listen 127.0.0.1:{port} ssl; {tls} {location} location / {{ return 404; }} }}"
    main = f"daemon off; master_process off; pid {folder}/nginx.pid; events {{}}"
    (folder / "nginx.conf").write_text(f"{main} http {{ access_log off; {paths} {server} }}")

    def accepts() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with subprocess.Popen(["nginx", "-e", "stderr", "-c", folder / "nginx.conf"]) as process:
        try:
            until(accepts)
            yield
        finally:
            process.kill()


@pytest.mark.parametrize(
    "location",
    [
        "location /zmesh/ { proxy_pass http://GATEWAY/; }",
        "location /zmesh { proxy_pass http://GATEWAY; include /etc/nginx/proxy_params; }",
    ],
)
def test_links_and_origins_work_through_nginx(start: Start, tmp_path: Path, location: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    origin, folder = f"https://127.0.0.1:{port}", certificate(tmp_path / "nginx")
    node = start(
        "--require-tokens", f"--http-public-url={origin}/zmesh/", "--http-origin=https://app.example"
    )
    token = node.restrict("app", "read,write a", "append,consume t")

    def ask(method: str, link: str, *words: str, source: str = origin) -> tuple[int, str]:
        headers = ["-H", f"Authorization: Bearer {token}", "-H", f"Origin: {source}"]
        url = urljoin(f"{origin}/zmesh/", link)
        return curl("--cacert", folder / "cert", "-X", method, *headers, *words, url)

    def body(method: str, link: str) -> dict:
        return json.loads(ask(method, link)[1].split("\n\n", 1)[1])

    with nginx(folder, port, location.replace("GATEWAY", node.ready["http"])):
        page = ask("GET", "/zmesh", "--location")[1]
        files = re.findall(r'<(?:script|link)[^>]*(?:src|href)="(?!data:)([^"]+)"', page)
        assert files and all(ask("GET", file)[0] == 200 for file in files)

        assert [ask("PUT", f"v1/keys/{key}", "-d", "1")[0] for key in ["a1", "a2"]] == [200, 200]
        following = body("GET", body("GET", "v1/keys?prefix=a&limit=1")["next"])
        assert following["keys"][0]["key"] == "a2"

        ask("POST", "v1/topics/t/records", "-d", "1")
        ask("PUT", "v1/topics/t/groups/g")
        [record] = body("POST", "v1/topics/t/groups/g/deliveries?member=m")["records"]
        assert ask("POST", record["delivery"])[0] == 204

        status, shared = ask("GET", "v1/keys/a1", source="https://app.example")
        assert status == 200 and "access-control-allow-origin: https://app.example" in shared
        assert ask("PUT", "v1/keys/a1", "-d", "2", source="https://site.example")[0] == 403
