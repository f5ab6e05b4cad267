"""The NATS port with nats-py: services, TLS, reconnects, and nodes that stop or are killed."""

from __future__ import annotations

import asyncio
import functools
import re
import signal
import ssl
import subprocess
import sys
import urllib.request
from collections.abc import Awaitable, Callable, Coroutine
from pathlib import Path
from typing import Any

import nats
import nats.js.errors
import pytest
from conftest import DEADLINE, Node, Start
from nats.aio.client import Client
from nats.aio.msg import Msg

TOKEN = "0123456789abcdef"


def in_loop(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    @functools.wraps(test)
    def run(**fixtures: Any) -> None:
        asyncio.run(asyncio.wait_for(test(**fixtures), DEADLINE))

    return run


async def until(holds: Callable[[], object]) -> None:
    while not holds():
        await asyncio.sleep(0.02)


async def eventually(request: Callable[[], Awaitable[Msg]]) -> Msg:
    while True:
        try:
            return await request()
        except (nats.errors.NoRespondersError, nats.errors.TimeoutError):
            await asyncio.sleep(0.02)


async def worker(node: Node, name: bytes, **options: Any) -> Client:
    """Connects a member of the queue group that serves `job`."""

    async def respond(message: Msg) -> None:
        await message.respond(name)

    client = await nats.connect(node.url, reconnect_time_wait=0.05, **options)
    await client.subscribe("job", "workers", respond)
    await client.flush()
    return client


async def until_both_work(caller: Client) -> None:
    names: set[bytes] = set()
    while len(names) < 2:
        names.add((await eventually(lambda: caller.request("job"))).data)


@in_loop
async def test_the_service_of_the_guide_answers_nats_clients_and_calls(start: Start) -> None:
    first, second = start(), start()
    guide = (Path(__file__).parent / "../../../docs/guide/nats.md").read_text()
    [program] = re.findall(r"```python\n(.*?)```", guide, re.DOTALL)
    with subprocess.Popen(
        [sys.executable, "-c", program.replace("nats://127.0.0.1:4222", first.url)]
    ) as service:
        try:
            client = await nats.connect(second.url)
            assert (await eventually(lambda: client.request("math.sum", b"[1, 2]"))).data == b"3"
            assert b'"name": "math"' in (await client.request("$SRV.PING", timeout=DEADLINE)).data
            assert second.zmesh("call", "math.sum", "[3, 4]") == "7"
        finally:
            service.kill()


@in_loop
async def test_jetstream_is_reported_as_unavailable(start: Start) -> None:
    client = await nats.connect(start().url)
    with pytest.raises(nats.js.errors.ServiceUnavailableError):
        await client.jetstream(timeout=DEADLINE).account_info()


def certificate(folder: Path) -> tuple[Path, Path]:
    cert, key = folder / "cert", folder / "key"
    request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -subj /CN=a"
    command = ["openssl", *request.split(), "-addext", "subjectAltName=IP:127.0.0.1"]
    command += ["-addext", "basicConstraints=CA:FALSE"]
    subprocess.run([*command, "-out", str(cert), "-keyout", str(key)], check=True, capture_output=True)
    return cert, key


@in_loop
async def test_optional_tls_serves_clients_with_and_without_it(start: Start, tmp_path: Path) -> None:
    cert, key = certificate(tmp_path)
    node = start(f"--nats-cert={cert}", f"--nats-key={key}", "--nats-tls=optional")
    await (await nats.connect(node.url)).flush()
    host, port = node.ready["nats"].split(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    assert b'"tls_available":true' in await reader.readline()
    await writer.start_tls(ssl.create_default_context(cafile=cert), server_hostname=host)
    writer.write(b"PING\r\n")
    assert await reader.readline() == b"PONG\r\n"


@pytest.mark.parametrize("is_first", [False, True])
@in_loop
async def test_tls_with_a_client_certificate_and_a_token_that_is_revoked(
    start: Start, tmp_path: Path, is_first: bool
) -> None:
    (cert, key), tokens = certificate(tmp_path), tmp_path / "tokens"
    tokens.touch(0o600)
    tokens.write_text(TOKEN)
    flags = ["--nats-tls=first" if is_first else "--nats-tls=required", f"--nats-client-ca={cert}"]
    node = start(f"--nats-cert={cert}", f"--nats-key={key}", f"--nats-token-file={tokens}", *flags)
    tls = ssl.create_default_context(cafile=cert)
    connect = functools.partial(nats.connect, node.url, tls=tls, tls_handshake_first=is_first, token=TOKEN)
    with pytest.raises((ssl.SSLError, ConnectionError, nats.errors.Error)):
        await connect(allow_reconnect=False)
    tls.load_cert_chain(cert, key)
    client = await connect()
    payload = bytes(1_000_000)
    assert (await client.request("zmesh.echo", payload, timeout=DEADLINE)).data == payload
    tokens.write_text(TOKEN[::-1])
    while not client.is_closed:
        await client.publish("a")
        await asyncio.sleep(0.05)
    assert "revoked" in str(client.last_error)


@in_loop
async def test_clients_of_a_killed_node_move_to_an_advertised_one(start: Start) -> None:
    first, doomed = start(), start()
    caller, moving = await worker(first, b"first"), await worker(doomed, b"moving")
    await until_both_work(caller)
    await until(lambda: moving.discovered_servers)
    doomed.process.kill()
    await until(lambda: moving.stats["reconnects"])
    await until_both_work(caller)
    # The member on the killed node gets no more turns once that node is known to be gone.
    await until(lambda: "connect_urls" not in first.info())
    for _ in range(10):
        await caller.request("job", timeout=DEADLINE)


@in_loop
async def test_no_request_is_lost_while_a_node_stops(start: Start) -> None:
    first, stopping = start(), start()
    warned = asyncio.Event()

    async def warn() -> None:
        warned.set()

    caller, moving = await worker(first, b"first"), await worker(stopping, b"moving", lame_duck_mode_cb=warn)
    await until_both_work(caller)
    stopping.process.send_signal(signal.SIGTERM)
    while not moving.stats["reconnects"]:
        await asyncio.gather(*(caller.request("job", timeout=10) for _ in range(8)))
    assert warned.is_set()
    await until_both_work(caller)


@in_loop
async def test_messages_are_counted(start: Start) -> None:
    node = start("--http=127.0.0.1:0")
    await (await worker(node, b"")).request("job", timeout=DEADLINE)
    with urllib.request.urlopen(f"http://{node.ready['http']}/metrics") as response:
        metrics = response.read().decode()
    assert 'zmesh_tcp_messages_total{protocol="nats",outcome="sent"} 2' in metrics
    assert 'zmesh_tcp_slow_consumers_total{protocol="nats"} 0' in metrics
