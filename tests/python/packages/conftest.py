"""Fixtures. Run these tests through .ci/steps/packages, which builds the packages and the roots."""

import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from roots import AARCH64, PACKAGES, ROOTS, X86_64, Platform, Root, run


@pytest.fixture(scope="session", params=[X86_64, AARCH64], ids=["x86_64", "aarch64-emulated"])
def platform(request: pytest.FixtureRequest) -> Platform:
    assert isinstance(request.param, Platform)
    return request.param


@pytest.fixture(scope="session")
def binary(platform: Platform, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The binary of the platform's archive."""
    directory = tmp_path_factory.mktemp("archive")
    run("tar", "xzf", platform.files["archive"], "--strip-components=1", cwd=directory)
    return directory / "zmesh"


@contextmanager
def overlay(lower: Path, directory: Path) -> Iterator[Path]:
    """Mounts a writable view of a tree, and discards the changes afterwards."""
    upper, work, merged = (directory / name for name in ("upper", "work", "merged"))
    for path in upper, work, merged:
        path.mkdir()
    run(
        "mount", "-t", "overlay", "-o", f"lowerdir={lower},upperdir={upper},workdir={work}", "overlay", merged
    )
    try:
        yield merged
    finally:
        run("umount", merged)
        shutil.rmtree(upper)


@pytest.fixture
def debian(platform: Platform, tmp_path: Path) -> Iterator[Root]:
    """Debian 11 with Python and Node.js, and the packages of both platforms in /root."""
    with overlay(ROOTS / f"bullseye-{platform.debian}", tmp_path) as path:
        for file in PACKAGES.iterdir():
            shutil.copy(file, path / "root")
        root = Root(path, platform)
        assert not root.shell("type -P as c++ cargo cc clang gcc ld make rustc", status=1)
        yield root


@pytest.fixture
def oldest_glibc(platform: Platform, binary: Path, tmp_path: Path) -> Iterator[Root]:
    """Only glibc 2.28, and the binary as /zmesh."""
    with overlay(ROOTS / f"glibc-2.28/{platform.cpu}-conda-linux-gnu/sysroot", tmp_path) as path:
        assert (path / "lib64/libc.so.6").resolve().name == "libc-2.28.so"
        shutil.copy(binary, path)
        yield Root(path, platform)
