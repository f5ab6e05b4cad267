"""A Python program watches a standby, and promotes it."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest
from conftest import BINARY, Cluster, wait_until

import zmesh


def test_a_standby_is_listed_and_promoted(own_cluster: Cluster, tmp_path: Path) -> None:
    words = ["serve", "--id", "west", "--data-dir", str(tmp_path / "west"), "--bind", "tcp://127.0.0.1:0"]
    command = [BINARY, *words, "--exit-with-parent"]
    with subprocess.Popen(command, text=True, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as west:
        assert west.stdout
        address = west.stdout.readline().split("address=")[1].strip()
        with own_cluster.node(timeout=20) as source, zmesh.Node(connect=address, timeout=20) as standby:
            source.kv.set("colour", "green")
            source.log.append("orders", b"tea")
            assert standby.mirrors() == []
            with pytest.raises(zmesh.Error, match="no mirror"):
                standby.promote_mirrors()

            words = [
                "mirror",
                "--all",
                "--from",
                own_cluster.addresses[0],
                "--from-cluster",
                own_cluster.name,
            ]
            mirror = subprocess.Popen([BINARY, *words, "--connect", address])
            try:
                caught_up = [("keys", "", "following", 0), ("topic", "orders", "following", 0)]
                wait_until(
                    lambda: [(it.kind, it.name, it.state, it.lag) for it in standby.mirrors()] == caught_up
                )
            finally:
                mirror.kill()
                mirror.wait()
            with pytest.raises(zmesh.Error):
                standby.kv.set("colour", "red")

            promotion = standby.promote_mirrors()
            assert promotion.consistent and len(promotion.mirrors) == 2
            assert standby.kv.get("colour") == b"green"
            standby.kv.set("colour", "blue")
            assert {it.state for it in standby.mirrors()} == {"promoted"}
