"""A three-node cluster, shared by all tests that do not stop members."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from nodes import Cluster
from redis import Redis


@pytest.fixture(scope="session")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("cluster"), ["n1", "n2", "n3"]) as cluster:
        yield cluster
        # Verifies that the replicas reached the same state.
        cluster.run("check", "--online")


@pytest.fixture
def one(cluster: Cluster) -> Iterator[Redis]:
    """A RESP3 client, with an empty store."""
    with Redis("127.0.0.1", cluster.ports["n1"], protocol=3, socket_timeout=60) as client:
        client.flushall()
        yield client


@pytest.fixture
def other(cluster: Cluster) -> Iterator[Redis]:
    """A RESP2 client connected to a different node."""
    with Redis("127.0.0.1", cluster.ports["n2"], protocol=2, socket_timeout=60) as client:
        yield client
