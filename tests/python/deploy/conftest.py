"""Fixtures. Run these tests through .ci/steps/deploy, which gives them their namespaces."""

import json
import os
from collections.abc import Iterator
from pathlib import Path

import pytest
from machines import DEPLOY, ZMESH, Network, run


@pytest.fixture(scope="session", autouse=True)
def _isolated() -> None:
    """Refuses to change the network or the mounts of the real system."""
    if os.getpid() != 1 or json.loads(run("ip", "-json", "route")):
        pytest.exit("run these tests through .ci/steps/deploy")
    run("ip", "link", "set", "lo", "up")
    run("mount", "-t", "tmpfs", "tmpfs", "/run")
    os.umask(0o022)
    for name in list(os.environ):
        if name.startswith(("AWS_", "KUBE", "OTEL_", "ZMESH_")) or name.lower().endswith("_proxy"):
            del os.environ[name]


@pytest.fixture
def network(tmp_path: Path) -> Iterator[Network]:
    network = Network(tmp_path)
    yield network
    network.close()


@pytest.fixture(scope="session")
def archives(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with the release archive of the binary under test."""
    directory = tmp_path_factory.mktemp("archives")
    run(DEPLOY / "release", "--binary", ZMESH, "--out", directory)
    return directory
