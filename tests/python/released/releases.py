"""The releases of `.ci/steps/releases`, and where the repository keeps what each has stored."""

import subprocess
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]


@dataclass(frozen=True)
class Release:
    commit: str
    version: str
    level: int
    copies: tuple[str, ...]

    def __str__(self) -> str:
        return f"{self.version}-{self.commit}"

    @property
    def folder(self) -> Path:
        return ROOT / "tests/data/released" / self.commit

    def unpack(self, target: Path) -> None:
        for archive in self.folder.glob("*.tar.xz"):
            subprocess.run(["tar", "-xJf", archive, "-C", target, "--no-same-owner"], check=True)


def parse(row: str) -> Release:
    commit, version, level, copies = row.split()
    return Release(commit, version, int(level), tuple(copies.split(",")))


ROWS = (ROOT / ".ci/steps/releases").read_text().splitlines()
RELEASES = [parse(row) for row in ROWS if not row.startswith("#")]
LATEST = RELEASES[-1]
