"""Fixtures. Run these tests through .ci/steps/released, which provides their variables."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

pytest.register_assert_rewrite("cluster", "sandbox", "stored")

from sandbox import Sandbox, compile_network, isolated  # noqa: E402


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "full: only `.ci/full upgrades` runs it")


@pytest.fixture(scope="session")
def binary() -> Path:
    return Path(os.environ["ZMESH"]).resolve()


@pytest.fixture(scope="session")
def network_library(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return compile_network(tmp_path_factory.mktemp("network"))


@pytest.fixture
def sandbox(tmp_path: Path, binary: Path, network_library: Path) -> Iterator[Sandbox]:
    with isolated(tmp_path, binary, network_library) as sandbox:
        yield sandbox
