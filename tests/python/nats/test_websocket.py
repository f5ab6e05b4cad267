"""The NATS port over WebSocket: with nats-py, with single frames, and from Chromium."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import socket
import ssl
import struct
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import nats
import pytest
from conftest import DEADLINE, ZMESH, Node, Start
from nats.aio.msg import Msg
from playwright.sync_api import Page, expect, sync_playwright
from test_nats import TOKEN, certificate, eventually, in_loop, until
from websockets.exceptions import ConnectionClosed, InvalidHandshake, InvalidStatus
from websockets.sync.client import ClientConnection, connect

WEBSOCKET = "--nats-websocket=127.0.0.1:0"
EXAMPLE = Path(__file__).parents[3] / "examples/browser"
MIB = 1 << 20


def url(node: Node, scheme: str = "ws") -> str:
    return f"{scheme}://{node.ready['nats_websocket']}"


def tls_context(cert: Path) -> ssl.SSLContext:
    """The client reads and writes on two threads, which fails in `ssl` while TLS 1.3 tickets arrive."""
    context = ssl.create_default_context(cafile=cert)
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    return context


def read_until(client: ClientConnection, end: bytes) -> bytes:
    received = b""
    while end not in received:
        received += client.recv(DEADLINE, decode=False)
    return received


def read_to_close(client: ClientConnection) -> bytes:
    received = bytearray()
    with suppress(ConnectionClosed):
        while True:
            received += client.recv(DEADLINE, decode=False)
    return bytes(received)


def flush(client: ClientConnection, commands: bytes = b"") -> bytes:
    client.send(commands + b"PING\r\n")
    return read_until(client, b"PONG\r\n")


def greeting(token: str | None) -> bytes:
    return b"CONNECT %s\r\n" % json.dumps({"verbose": False, "protocol": 1, "auth_token": token}).encode()


@contextmanager
def session(address: str, token: str | None = None, **options: Any) -> Iterator[ClientConnection]:
    with connect(address, proxy=None, open_timeout=DEADLINE, ping_interval=None, **options) as client:
        flush(client, greeting(token))
        yield client


def frame(payload: bytes, length: int) -> bytes:
    """Encodes the start of a binary frame of this length. Its mask is zero."""
    return struct.pack(">BBQI", 0x82, 0xFF, length, 0) + payload


def token_file(folder: Path) -> Path:
    path = folder / "tokens"
    path.touch(0o600)
    path.write_text(TOKEN)
    return path


@pytest.fixture
def page() -> Iterator[Page]:
    # Only these three hosts resolve, all to loopback.
    rules = "MAP other.test 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE localhost"
    flags = [f"--host-resolver-rules={rules}", "--disable-gpu", "--disable-quic"]
    expect.set_options(timeout=DEADLINE * 1000)
    with sync_playwright() as playwright:
        page = playwright.chromium.launch(executable_path=shutil.which("chromium"), args=flags).new_page()
        errors: list[object] = []
        page.on("pageerror", lambda error: errors.append(error))
        yield page
        assert not errors


@in_loop
async def test_the_largest_message_travels_to_a_tcp_client_and_back(start: Start) -> None:
    node = start(WEBSOCKET)
    async with await nats.connect(url(node)) as caller, await nats.connect(node.url) as server:

        async def reverse(message: Msg) -> None:
            await message.respond(message.data[::-1])

        await server.subscribe("reverse", cb=reverse)
        await server.flush(DEADLINE)
        payload = os.urandom(MIB)
        assert (await caller.request("reverse", payload, timeout=DEADLINE)).data == payload[::-1]


def test_frame_boundaries_mean_nothing_and_pings_are_answered(start: Start) -> None:
    with session(url(start(WEBSOCKET))) as client:
        client.send("SUB a 1\r\nPU")
        assert client.ping().wait(DEADLINE)
        client.send(bytes([byte]) for byte in b"B a 5\r\nhello\r\n")
        assert b"MSG a 1 5\r\n" in read_until(client, b"hello\r\n")


@in_loop
async def test_streams_and_buckets(start: Start, tmp_path: Path) -> None:
    node = start(WEBSOCKET, f"--data-dir={tmp_path}/data", "--members=n0")
    node.zmesh("log", "topics", f"--timeout={DEADLINE}s")
    async with await nats.connect(url(node)) as client:
        jetstream = client.jetstream(timeout=DEADLINE)
        await jetstream.add_stream(name="S", subjects=["s"])
        await jetstream.publish("s", b"stored")
        [message] = await (await jetstream.pull_subscribe("s", "reader")).fetch(timeout=DEADLINE)
        assert message.data == b"stored"
        bucket = await jetstream.create_key_value(bucket="B")
        watcher = await bucket.watchall()
        await bucket.put("key", b"value")
        # An empty entry marks the end of the initial values.
        while not (entry := await watcher.updates(DEADLINE)):
            pass
        assert entry.value == b"value"


@pytest.mark.parametrize("mode", ["required", "first", "optional"])
def test_tls_precedes_the_handshake_in_every_mode(start: Start, tmp_path: Path, mode: str) -> None:
    cert, key = certificate(tmp_path)
    node = start(WEBSOCKET, f"--nats-cert={cert}", f"--nats-key={key}", f"--nats-tls={mode}")
    with session(url(node, "wss"), ssl=tls_context(cert)) as client:
        client.send(b"SUB a 1\r\nPUB a %d\r\n%s!\r\n" % (MIB, bytes(MIB - 1)))
        assert read_until(client, b"!\r\n").count(0) == MIB - 1
    with ExitStack() as stack:
        if mode != "optional":
            stack.enter_context(pytest.raises((InvalidHandshake, ConnectionError)))
        stack.enter_context(session(url(node)))


def test_a_client_needs_its_certificate_and_a_valid_token(start: Start, tmp_path: Path) -> None:
    (cert, key), tokens = certificate(tmp_path), token_file(tmp_path)
    flags = [f"--nats-cert={cert}", f"--nats-key={key}", f"--nats-client-ca={cert}"]
    address = url(start(WEBSOCKET, f"--nats-token-file={tokens}", *flags), "wss")
    tls = tls_context(cert)
    with pytest.raises((OSError, InvalidHandshake, ConnectionClosed)), session(address, TOKEN, ssl=tls):
        pass
    tls.load_cert_chain(cert, key)
    for token in None, TOKEN[::-1]:
        with connect(address, proxy=None, ssl=tls) as client:
            client.send(greeting(token))
            assert b"-ERR 'Authorization Violation" in read_to_close(client)
    with session(address, TOKEN, ssl=tls) as client:
        tokens.write_text(TOKEN[::-1])
        assert b"revoked" in read_to_close(client).lower()


def test_the_policy_denies_and_the_connection_stays_open(start: Start, tmp_path: Path) -> None:
    node = start(WEBSOCKET, f"--data-dir={tmp_path}/data", "--members=n0")
    node.zmesh("access", "add", "page", f"--timeout={DEADLINE}s")
    node.zmesh("access", "grant", "page", "publish,subscribe", "public.>")
    node.zmesh("access", "enforce", "on")
    token = node.zmesh("access", "token", "issue", "page")
    with session(url(node), token) as client:
        assert b"Permissions Violation for Subscription" in flush(client, b"SUB secret 1\r\n")
        assert b"Permissions Violation for Publish" in flush(client, b"PUB secret 0\r\n\r\n")
        client.send(b"SUB public.a 2\r\nPUB public.a 0\r\n\r\n")
        read_until(client, b"MSG public.a 2 0\r\n")


def test_behind_a_proxy_only_the_origin_counts(start: Start) -> None:
    node = start(WEBSOCKET, "--nats-origin=https://app.example")
    headers = {"X-Forwarded-For": "192.0.2.1", "X-Forwarded-Host": "other.example", "Cookie": "a=b"}
    with session(f"{url(node)}/nats?a=b", origin="https://app.example", additional_headers=headers):
        pass
    for origin in "https://other.example", "http://app.example", "https://app.example:444", "null":
        with (
            pytest.raises(InvalidStatus) as refusal,
            session(url(node), origin=origin, additional_headers=headers),
        ):
            pass
        assert refusal.value.response.status_code == 403
        assert b"--nats-origin" in refusal.value.response.body


def test_chromium_connects_only_from_a_named_origin(start: Start, page: Page) -> None:
    probe = """url => new Promise(resolve => Object.assign(new WebSocket(url), {
        onmessage: () => resolve(true), onclose: () => resolve(false) }))"""
    # The refusal of a plain request serves as a page, which must be at another port than the node.
    port = start(WEBSOCKET).ready["nats_websocket"].split(":")[1]
    node = start(WEBSOCKET, f"--nats-origin=http://localhost:{port}")
    for host, is_accepted in ("localhost", True), ("127.0.0.1", False), ("other.test", False):
        page.goto(f"http://{host}:{port}")
        assert page.evaluate(probe, url(node)) == is_accepted, host
    # A page that has rebound its own name to loopback.
    assert not page.evaluate(probe, f"ws://other.test:{port}")


def test_a_stopping_node_warns_its_clients_and_sends_a_close_frame(start: Start) -> None:
    node = start(WEBSOCKET)
    with session(url(node)) as client:
        node.process.terminate()
        assert b'"ldm":true' in read_to_close(client)
        assert client.close_code in (1000, 1001)


@in_loop
async def test_clients_of_a_killed_node_move_to_another_websocket_address(start: Start) -> None:
    survivor, doomed = start(WEBSOCKET), start(WEBSOCKET)
    start()
    async with await nats.connect(url(doomed), reconnect_time_wait=0.05) as client:
        await until(lambda: client.discovered_servers)
        assert [it.netloc for it in client.discovered_servers] == [survivor.ready["nats_websocket"]]
        doomed.process.kill()
        await until(lambda: client.stats["reconnects"])
        assert (await eventually(lambda: client.request("zmesh.echo", b"moved"))).data == b"moved"


@pytest.mark.parametrize(
    ("sent", "error"),
    [
        pytest.param(b"PUB a %d\r\n" % (MIB + 1), b"Maximum Payload", id="message"),
        pytest.param(b"a" * 8192, b"-ERR", id="control line"),
    ],
)
def test_a_huge_frame_is_refused_before_its_end(start: Start, sent: bytes, error: bytes) -> None:
    with session(url(start(WEBSOCKET))) as client:
        client.socket.sendall(frame(sent, 1 << 40))
        assert error in read_to_close(client)


def test_stalled_clients_do_not_block_others(start: Start) -> None:
    node = start(WEBSOCKET)
    host, port = node.ready["nats_websocket"].split(":")
    with (
        socket.create_connection((host, int(port)), DEADLINE) as in_handshake,
        session(url(node), close_timeout=0) as in_frame,
        session(url(node), max_queue=1) as not_reading,
        session(url(node)) as publisher,
    ):
        in_handshake.sendall(b"GET / HTTP/1.1\r\nHost")
        in_frame.socket.sendall(frame(b"PUB a 100000\r\n", MIB))
        flush(not_reading, b"SUB a 1\r\n")
        count = 100
        for _ in range(count):
            flush(publisher, b"PUB a %d\r\n%s\r\n" % (MIB, bytes(MIB)))
        assert len(read_to_close(not_reading)) < count * MIB
        # The node gives up on the handshake.
        assert b" 101 " not in in_handshake.recv(1024)


@contextmanager
def background(folder: Path, ready: str, *command: str) -> Iterator[None]:
    """Runs a program and its children, and waits for a line that contains `ready`."""
    # esbuild stops serving at the end of its input.
    pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with subprocess.Popen(command, cwd=folder, text=True, start_new_session=True, **pipes) as process:
        try:
            assert process.stdout
            assert any(ready in line for line in process.stdout), f"{command} has ended"
            yield
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def test_the_example_keeps_its_votes_when_its_member_is_killed(page: Page, tmp_path: Path) -> None:
    def run(*command: str) -> str:
        return subprocess.check_output(command, cwd=tmp_path, text=True, timeout=5 * DEADLINE)

    def vote(dish: str, result: str = "counted") -> None:
        page.get_by_label("Dish").fill(dish)
        page.get_by_role("button").click()
        expect(page.locator("output")).to_contain_text(result)

    with socket.create_server(("127.0.0.1", 0)) as free:
        site = f"127.0.0.1:{free.getsockname()[1]}"
    for name in "README.md", "index.html", "package.json", "page.js", "service.py":
        (tmp_path / name).write_text((EXAMPLE / name).read_text().replace("127.0.0.1:8000", site))
    [start_cluster] = re.findall(r"^\$ zmesh (.*)", (tmp_path / "README.md").read_text(), re.MULTILINE)
    run("npm", "install", "--no-audit", "--no-fund")
    with ExitStack() as stack:
        stack.callback(run, ZMESH, "cluster", "stop")
        run(ZMESH, *start_cluster.split(), f"--timeout={DEADLINE}s")
        stack.enter_context(background(tmp_path, "serving", sys.executable, "service.py"))
        stack.enter_context(background(tmp_path, "http://", "npm", "start"))
        # The cluster chooses another port if the usual one is taken.
        server = re.findall(r"ws://[\d.:]+", run(ZMESH, "cluster", "status"))[0]
        page.goto(f"http://{site}/?server={server}")
        status, votes = page.locator("#status"), page.locator("#votes li")
        expect(status).to_have_text("connected to n1")
        vote("Pizza")
        expect(page.locator("#activity li")).to_have_text(["somebody wants pizza"])
        expect(votes).to_have_text(["pizza: 1"])
        vote("a" * 41, "a dish has 1 to 40 characters")

        run(ZMESH, "cluster", "kill", "n1")
        expect(status).to_have_text(re.compile("connected to n[23]"))
        vote("soup")
        expect(votes).to_have_text(["pizza: 1", "soup: 1"])
        expect(page.locator("#activity li")).to_have_text(["somebody wants soup", "somebody wants pizza"])
