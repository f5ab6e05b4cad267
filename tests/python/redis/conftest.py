"""A cluster of three for all tests that do not hurt it."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from nodes import Cluster
from redis import Redis


@pytest.fixture(scope="session")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("cluster"), ["n1", "n2", "n3"]) as cluster:
        yield cluster
        # The replicas have come to the same state.
        cluster.run("check", "--online")


@pytest.fixture
def one(cluster: Cluster) -> Iterator[Redis]:
    """A client of RESP3, and an empty store."""
    with Redis("127.0.0.1", cluster.ports["n1"], protocol=3, socket_timeout=60) as client:
        client.flushall()
        yield client


@pytest.fixture
def other(cluster: Cluster) -> Iterator[Redis]:
    """A client of RESP2 at another node."""
    with Redis("127.0.0.1", cluster.ports["n2"], protocol=2, socket_timeout=60) as client:
        yield client
