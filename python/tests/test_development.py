"""A node without addresses uses the development cluster of its directory."""

from __future__ import annotations

import json
import socket
from pathlib import Path

import pytest
from conftest import Cluster

import zmesh
from zmesh import _development, _settings


def test_node_finds_the_cluster_above_its_directory(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "zmesh-cluster").symlink_to(cluster.folder)
    (tmp_path / "src").mkdir()
    monkeypatch.chdir(tmp_path / "src")
    cluster.command("kv", "set", "development", "here")
    with zmesh.Node() as node:
        assert node.kv.get("development") is not None


def test_server_on_the_port_of_a_stopped_cluster_is_refused(
    own_cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    own_cluster.run("cluster", "stop", "--dir", str(own_cluster.folder))
    monkeypatch.setenv("ZMESH_CLUSTER_DIR", str(own_cluster.folder))
    port = int(own_cluster.addresses[0].rpartition(":")[2])
    with socket.create_server(("127.0.0.1", port)), pytest.raises(zmesh.Unreachable, match="another process"):
        zmesh.Node()


def test_directory_without_a_cluster_selects_none(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ZMESH_CLUSTER_DIR", str(tmp_path))
    assert _development.DevelopmentCluster.find() is None


def test_mistyped_directory_reaches_no_other_development_cluster(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("ZMESH_CLUSTER_DIR", str(tmp_path))
    monkeypatch.setattr(_settings, "DEFAULT_ADDRESSES", cluster.addresses)
    with pytest.raises(zmesh.Unreachable, match="another development cluster"):
        zmesh.Node(cluster=json.loads((cluster.folder / "cluster.json").read_text())["cluster"], timeout=30)
