"""The wire document is enough to write a client: `wire_client` uses nothing else."""

from __future__ import annotations

import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest
from conftest import Cluster
from wire_client import Client, Refused, decode

import zmesh
from zmesh.errors import CODES

TEXT = (Path(__file__).parents[2] / "docs" / "internals" / "wire.md").read_text("utf-8")


def test_vectors_of_the_document_round_trip() -> None:
    blocks = re.findall(r"\n```hex \S+\n(.*?)\n```", TEXT, re.DOTALL)
    frames = [bytes.fromhex(re.sub(r";.*", "", block)) for block in blocks]
    assert len(frames) > 10
    assert [envelope.encode() for envelope in decode(b"".join(frames))] == frames
    with pytest.raises(ValueError, match="checksum"):
        list(decode(frames[0][:-1] + b"?"))


def test_error_codes_are_those_of_the_document() -> None:
    section = TEXT.split("\n## Error codes\n")[1].split("\n## ")[0]
    rows = re.findall(r"^\| (\d+) \| `(\w+)` \| (\w+) \| (\w+) \|", section, re.MULTILINE)
    assert rows == [
        (str(it.number), name, it.effect, "yes" if it.retry else "no") for name, it in CODES.items()
    ]


def test_requests_go_both_ways() -> None:
    with zmesh.Node("adder", bind="tcp://127.0.0.1:0", timeout=30) as adder:
        adder.serve("math.sum")(lambda sender, numbers: [sender.id, sum(numbers)])
        with closing(Client(adder.address, "plain")) as client, ThreadPoolExecutor() as threads:
            assert client.request("math.sum", [1, 2, 3]) == ["plain", 6]
            with pytest.raises(Refused) as refused:
                client.request("math.product", [])
            assert refused.value.args[0] == CODES["NO_HANDLER"].number
            reply = threads.submit(adder.request, "plain", "name", "first")
            assert client.answer("name", "Ada") == "first"
            assert reply.result() == "Ada"


def test_store_is_written_and_read(cluster: Cluster, node: zmesh.Node) -> None:
    """The payloads are the examples of wire-store.md."""
    node.kv.clear("k", timeout=30)
    with closing(Client(cluster.addresses[0], "plain", cluster.name)) as client:
        client.request("_kv.command", bytes.fromhex("0001010000006b76"))
        answer = client.request("_kv.query", bytes.fromhex("016b"))[17:]
    assert (answer[0], answer[9:]) == (1, b"v")
    assert node.kv.get("k") == b"v"
