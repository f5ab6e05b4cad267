"""Client libraries over TLS, with the tokens of the store, and the renewal of certificates."""

from __future__ import annotations

import asyncio
import shutil
import socket
import ssl
import subprocess
from pathlib import Path

import nats
import pytest
from conftest import DEADLINE, PORTS, ZMESH, Node, Start, certificate, curl, tls_flags, until
from redis import AuthenticationError, Redis, RedisError
from redis.exceptions import NoPermissionError


@pytest.fixture
def cert(tmp_path: Path) -> Path:
    return certificate(tmp_path / "first") / "cert"


@pytest.fixture
def node(start: Start, cert: Path) -> Node:
    return start("--require-tokens", *tls_flags(cert.parent))


def connect(node: Node, port: str) -> ssl.SSLSocket:
    host, number = node.ready[port].split(":")
    plain = socket.create_connection((host, int(number)), DEADLINE)
    if port == "nats":
        assert plain.recv(4096).startswith(b"INFO")
    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context.wrap_socket(plain)


def serves(node: Node, folder: Path) -> bool:
    """Whether every port presents the certificate in this folder."""
    expected = ssl.PEM_cert_to_DER_cert((folder / "cert").read_text())

    def presented(port: str) -> bytes | None:
        with connect(node, port) as connection:
            return connection.getpeercert(binary_form=True)

    return all(presented(port) == expected for port in PORTS)


def test_curl(node: Node, cert: Path) -> None:
    token = node.restrict("app", "write own/")
    put = ["--cacert", str(cert), "-X", "PUT", "-d", "1"]
    url, bearer = f"https://{node.ready['http']}/v1/keys", ["-H", f"Authorization: Bearer {token}"]
    assert curl(*put, f"{url}/own/a")[0] == 401
    assert curl(*put, *bearer, f"{url}/own/a")[0] == 200
    status, response = curl(*put, *bearer, f"{url}/other")
    assert status == 403 and "app may not write" in response


@pytest.mark.parametrize("protocol", [2, 3])
def test_redis_py(node: Node, cert: Path, protocol: int) -> None:
    token = node.restrict("app", "read,write own:", "subscribe news")

    def client(user: str) -> Redis:
        url = f"rediss://{user}:{token}@{node.ready['redis']}"
        return Redis.from_url(url, ssl_ca_certs=str(cert), protocol=protocol, socket_timeout=DEADLINE)

    with pytest.raises(AuthenticationError):
        client("other").ping()
    app, large = client("app"), bytes(4 << 20)
    assert app.acl_whoami() in ("app", b"app")
    pipeline = app.pipeline(transaction=False).set("own:a", large).get("other").get("own:a")
    done, denied, value = pipeline.execute(raise_on_error=False)
    assert done and isinstance(denied, NoPermissionError) and value == large
    subscriber = app.pubsub()
    subscriber.subscribe("news")
    assert subscriber.get_message(timeout=DEADLINE)
    node.zmesh("access", "token", "revoke", token)
    with pytest.raises(RedisError):
        subscriber.get_message(timeout=DEADLINE)
    with pytest.raises(AuthenticationError):
        client("app").ping()


def test_nats_py(node: Node, cert: Path) -> None:
    of_app, of_server = node.restrict("app", "call echo"), node.restrict("server", "subscribe,serve echo")

    async def main() -> None:
        url, tls = f"tls://{node.ready['nats']}", ssl.create_default_context(cafile=cert)
        errors: asyncio.Queue[Exception] = asyncio.Queue()
        server = await nats.connect(url, tls=tls, token=of_server)
        app = await nats.connect(url, tls=tls, user="app", password=of_app, error_cb=errors.put)
        requests = await server.subscribe("echo", queue="servers")
        await server.flush()
        await app.publish("echo", b"denied")
        assert "permissions violation" in str(await asyncio.wait_for(errors.get(), DEADLINE)).lower()
        reply = asyncio.create_task(app.request("echo", b"hello", timeout=DEADLINE))
        request = await requests.next_msg(DEADLINE)
        await request.respond(request.data)
        assert (await reply).data == b"hello"
        await asyncio.gather(app.close(), server.close())

    asyncio.run(main())


def test_every_port_follows_its_certificate(start: Start, tmp_path: Path) -> None:
    first, second, third = (certificate(tmp_path / name) for name in ["first", "second", "third"])
    current, staged = tmp_path / "current", tmp_path / "staged"
    current.symlink_to(first)
    node = start(*tls_flags(current))
    earlier = connect(node, "tcp_kv")
    assert serves(node, first)

    live = Path(shutil.copytree(second, tmp_path / "live"))
    staged.symlink_to(live)
    staged.replace(current)
    until(lambda: serves(node, second))

    renewed = (third / "cert").read_text()
    for count, text in enumerate([renewed[:300], renewed], 1):
        (live / "cert").write_text(text)
        warnings = count * len(PORTS)
        until(lambda warnings=warnings: node.log.read_text().count("keeping the previous") == warnings)
        assert serves(node, second)
    assert "does not belong to the key" in node.log.read_text()
    shutil.copy(third / "key", live / "key")
    until(lambda: serves(node, third))

    earlier.sendall(bytes([0, 0, 0, 0, 3, 0, 0, 0, 0]))
    assert earlier.recv(99).endswith(b"PONG")


def test_unsupported_key_is_named(tmp_path: Path) -> None:
    folder = certificate(tmp_path / "p521", "secp521r1")
    command = [ZMESH, "serve", "--id=n1", "--bind=tcp://127.0.0.1:0", "--redis=127.0.0.1:0"]
    command += ["--redis-cert=cert", "--redis-key=key"]
    refused = subprocess.run(
        command, cwd=folder, capture_output=True, text=True, timeout=DEADLINE, check=False
    )
    assert refused.returncode == 2 and "use RSA, P-256" in refused.stderr
