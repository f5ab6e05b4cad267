"""After a cluster is rebuilt, clients keep writing, but ids and revisions of the old one are refused."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest
from conftest import BINARY

import zmesh


def _serve(data: Path, address: str, *more: str) -> tuple[subprocess.Popen[str], str]:
    words = ["serve", "--id", "n1", "--data-dir", str(data), "--bind", address, "--exit-with-parent", *more]
    process = subprocess.Popen([BINARY, *words], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    assert process.stdout
    return process, next(line for line in process.stdout if line.startswith("ready")).split("address=")[
        1
    ].strip()


def test_ids_of_the_old_cluster_are_refused(tmp_path: Path) -> None:
    """State that the client manages itself, such as its session, is replaced."""
    process, address = _serve(tmp_path / "data", "tcp://127.0.0.1:0", "--members", "n1")
    try:
        with zmesh.Node(connect=address, timeout=20) as node:
            revision = node.kv.set("colour", "green")
            watch = node.kv.watch("", timeout=10)
            lease = node.kv.lease(ttl=60).__enter__()
            process.terminate()
            process.wait(20)
            recovered = tmp_path / "recovered"
            words = ["recover", "--force", "--yes", str(tmp_path / "data"), "--to", str(recovered)]
            subprocess.run([BINARY, *words], check=True, capture_output=True)
            process, _ = _serve(recovered, address)

            later = node.kv.set("colour", "blue")
            assert later.cluster != revision.cluster
            with pytest.raises(zmesh.Gone):
                node.kv.set("colour", "red", if_revision=revision)
            with pytest.raises(zmesh.Gone):
                next(watch)
            with pytest.raises(zmesh.Gone):
                node.kv.set("x", "y", lease=lease)
            assert node.kv.get("colour") == b"blue"
    finally:
        process.terminate()
        process.wait(20)
