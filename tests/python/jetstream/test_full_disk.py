"""A stream that has filled the disk must leave its clients a way out."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from itertools import cycle
from pathlib import Path

import pytest
from servers import CANDIDATE, Cluster, eventually
from wire import Connection

pytestmark = pytest.mark.skipif(CANDIDATE != "zmesh", reason="nats-server does not recover")
PORT = 4221
DATA = "x" * 100_000


@pytest.fixture
def client(tmp_path: Path) -> Iterator[Connection]:
    """A connection to a full disk, on which the subject `s.0` has a quarter of the messages."""
    disk = tmp_path / str(PORT)
    disk.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=200m,mode=700", "tmpfs", disk], check=True)
    try:
        with Cluster("zmesh", tmp_path, [PORT]) as cluster:
            cluster.await_ready()
            with Connection(PORT, timeout=30) as client:
                client.succeed("STREAM.CREATE.S", {"name": "S", "subjects": ["s.*"]})
                replies = (client.request(f"s.{it}", DATA).json() for it in cycle(range(4)))
                assert "NO_SPACE" in next(it["error"]["description"] for it in replies if "error" in it)
                yield client
    finally:
        subprocess.run(["umount", disk], check=True)


def test_publisher_gets_its_errors_and_can_still_purge(client: Connection) -> None:
    """Were each refusal retried for a while, the connection would be stuck behind them."""
    # In one call, so that the socket's timeout covers them all.
    client.socket.sendall(f"PUB s.1 {len(DATA)}\r\n{DATA}\r\n".encode() * 200)
    assert client.request("s.1", DATA).json()["error"]["err_code"] == 10023
    client.succeed("STREAM.PURGE.S")
    eventually("space", lambda: "error" not in client.request("s.1", DATA).json())


def test_removing_a_few_messages_frees_their_space(client: Connection) -> None:
    purged = client.succeed("STREAM.PURGE.S", {"filter": "s.0"})["purged"]
    kept = client.succeed("STREAM.INFO.S")["state"]["messages"]
    for _ in range(purged // 2):
        eventually("space", lambda: "error" not in client.request("s.0", DATA).json())
    assert client.succeed("STREAM.INFO.S")["state"]["messages"] == kept + purged // 2
