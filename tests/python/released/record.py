"""Writes what a release's own binary lists of its stored data. The tests expect the same of this build.

Usage: record.py COMMIT BINARY
"""

import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import content
import surface
from cluster import Cluster
from releases import LATEST, RELEASES, Release
from sandbox import Sandbox, compile_network, isolated

SCRAPES = 10


@contextmanager
def unpacked(release: Release, binary: Path) -> Iterator[Sandbox]:
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        release.unpack(folder)
        with isolated(folder, binary, compile_network(folder)) as sandbox:
            yield sandbox


def record_content(release: Release, sandbox: Sandbox) -> None:
    cluster = Cluster(sandbox, "stopped")
    cluster.start()
    cluster.wait_until_replicas_agree()
    stored = content.stored_by(release)
    content.write(release.folder / "portable.json", stored.portable(cluster))
    content.write(release.folder / "local.json", stored.local(cluster))


def record_surface(release: Release, sandbox: Sandbox) -> None:
    observer = surface.Observer(sandbox)
    for _ in range(SCRAPES):
        time.sleep(1)
        observer.observe()
    surface.write(release.folder / "surface.txt", observer.observe())


def main(commit: str, binary: Path) -> None:
    [release] = [release for release in RELEASES if release.commit == commit]
    with unpacked(release, binary) as sandbox:
        record_content(release, sandbox)
    if release == LATEST:
        with unpacked(release, binary) as sandbox:
            record_surface(release, sandbox)


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]).resolve())
