"""The packages under test, and clean roots to install them in."""

import os
import re
import subprocess
from dataclasses import dataclass
from pathlib import Path
from typing import Any

CHECKOUT = Path(__file__).parents[3]
PACKAGES = Path(os.environ["PACKAGES"])
ROOTS = Path(os.environ["ROOTS"])
(VERSION,) = re.findall(r'^version = "(.*)"', (CHECKOUT / "Cargo.toml").read_text(), re.M)
# How long any one step may take, in seconds.
DEADLINE = 900


def run(*command: str | Path, status: int = 0, **options: Any) -> str:
    """Returns both output streams of a command that must exit with this status."""
    streams: dict[str, Any] = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    done = subprocess.run(command, stdin=subprocess.DEVNULL, timeout=DEADLINE, **streams, **options)
    assert done.returncode == status, f"{command}: exit code {done.returncode}\n{done.stdout}"
    return str(done.stdout)


def manual(heading: str) -> list[str]:
    """Returns the `shell` blocks under a heading of the installation page."""
    page = (CHECKOUT / "docs/operating/install.md").read_text()
    section = re.split(r"\n##+ ", page.split(f"# {heading}\n")[1])[0]
    return re.findall(r"^```shell\n(.*?)^```", section, re.M | re.S)


@dataclass(frozen=True)
class Platform:
    """A CPU as Rust, Debian and npm name it."""

    cpu: str
    debian: str
    npm: str

    @property
    def target(self) -> str:
        return f"{self.cpu}-unknown-linux-gnu"

    @property
    def files(self) -> dict[str, Path]:
        """The packages with compiled code, by their kind in `deploy/release --only`."""
        tag = f"manylinux_2_28_{self.cpu}"
        return {
            "archive": PACKAGES / f"zmesh-{VERSION}-{self.target}.tar.gz",
            "deb": PACKAGES / f"zmesh_{VERSION}-1_{self.debian}.deb",
            "npm": PACKAGES / f"zmesh-linux-{self.npm}-{VERSION}.tgz",
            "server-wheel": PACKAGES / f"zmesh_server-{VERSION}-py3-none-{tag}.whl",
            "wheel": PACKAGES / f"zmesh-{VERSION}-cp39-abi3-{tag}.whl",
        }


X86_64 = Platform("x86_64", "amd64", "x64")
AARCH64 = Platform("aarch64", "arm64", "arm64")


@dataclass
class Root:
    """A directory tree in which commands run as root, without a network."""

    path: Path
    platform: Platform

    def run(self, *command: str, status: int = 0, **options: Any) -> str:
        return run(Path(__file__).with_name("enter"), self.path, *command, status=status, **options)

    def shell(self, script: str, status: int = 0) -> str:
        """Runs a script in the directory that has the packages, and stops at its first error."""
        # The shell and dpkg are native, so they answer as they would on a machine of the platform.
        machine = f"""uname() {{ echo {self.platform.cpu}; }}
            dpkg() {{
              if [ "$1" = --print-architecture ]; then echo {self.platform.debian}; else command dpkg "$@"; fi
            }}
        """
        return self.run("bash", "-eo", "pipefail", "-c", f"{machine}cd /root\n{script}", status=status)
