"""Hosts and containers without a container engine: each has its own network, name and root directory."""

import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

T = TypeVar("T")

CHECKOUT = Path(__file__).parents[3]
DEPLOY = CHECKOUT / "deploy"
ZMESH = Path(os.environ.get("ZMESH", CHECKOUT / "target/debug/zmesh"))
PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
# The address of the tests on the machines' network.
BRIDGE = "10.0.0.254"
# How long any one step may take, in seconds.
DEADLINE = 180


def run(*command: str | Path, **options: Any) -> str:
    """Returns the standard output of a command that must succeed."""
    done = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE, **options)
    assert done.returncode == 0, f"{command[-12:]}: exit code {done.returncode}\n{done.stdout}{done.stderr}"
    return done.stdout


def eventually(probe: Callable[[], T]) -> T:
    """Repeats `probe` until its result is true and it raises no `AssertionError`."""
    end = time.monotonic() + DEADLINE
    while True:
        try:
            result = probe()
            assert result, "the condition never held"
            return result
        except AssertionError:
            if time.monotonic() > end:
                raise
        time.sleep(0.5)


def blocks(page: str, language: str, heading: str = "") -> list[str]:
    """Returns the lines of the code blocks in an operator's page, or under one of its headings."""
    text = (CHECKOUT / "docs/operating" / page).read_text()
    if heading:
        text = re.split(r"\n##+ ", text.split(f"# {heading}\n")[1])[0]
    return "".join(re.findall(rf"^```{language}\n(.*?)^```", text, re.M | re.S)).splitlines()


class Network:
    """A bridge in the namespace of the tests, and the names on it."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.machines: list[Machine] = []
        self.hosts = directory / "hosts"
        self.resolve({})
        run("ip", "link", "add", "name", "switch", "up", "type", "bridge")
        run("ip", "address", "add", f"{BRIDGE}/24", "dev", "switch")

    def resolve(self, addresses: dict[str, str]) -> None:
        """Replaces the names that every machine resolves."""
        lines = [f"{address} {name}\n" for name, address in {"localhost": "127.0.0.1", **addresses}.items()]
        self.hosts.write_text("".join(lines))

    def add(self, name: str) -> "Machine":
        """Adds a machine. Addresses count up from 10.0.0.1, and are never reused."""
        self.machines.append(Machine(self, name, len(self.machines) + 1))
        return self.machines[-1]

    def close(self) -> None:
        """Removes everything, and prints the machines' log output for the report of a failure."""
        for machine in self.machines:
            machine.remove()
            print(
                f"-- {machine.name} at {machine.address}",
                *machine.log.read_text().splitlines()[-25:],
                sep="\n",
            )
        run("ip", "link", "delete", "switch")


class Machine:
    """Has the programs of this system, read-only, and nothing else of it."""

    def __init__(self, network: Network, name: str, number: int) -> None:
        self.name, self.address, self.link = name, f"10.0.0.{number}", f"machine{number}"
        self.root = network.directory / self.link
        self.processes: list[subprocess.Popen[str]] = []
        self.is_removed = False
        # By mount point: the source, and whether it is writable.
        self.mounts: dict[str, tuple[Path, bool]] = {
            "/usr": (Path("/usr"), False),
            "/usr/local": (self.root / "local", True),
            "/etc/hosts": (network.hosts, False),
            **{device: (Path(device), True) for device in ("/dev/null", "/dev/urandom")},
        }
        for directory in "etc", "local/bin", "local/sbin", "proc", "root", "run", "tmp", "var/log", "var/tmp":
            (self.root / directory).mkdir(parents=True)
        for directory in "bin", "lib", "lib64", "sbin":
            (self.root / directory).symlink_to(f"usr/{directory}")
        (self.root / "etc/nsswitch.conf").write_text("hosts: files\n")
        self.log = self.root / "var/log/output"
        self.log.touch()
        run("ip", "netns", "add", self.link)
        run("ip", "link", "add", self.link, "type", "veth", "peer", "name", "eth0", "netns", self.link)
        run("ip", "link", "set", self.link, "master", "switch", "up")
        setup = f"link set lo up\nlink set eth0 up\naddress add {self.address}/24 dev eth0\n"
        run("ip", "-netns", self.link, "-batch", "-", input=setup)

    def command(self, arguments: Sequence[str], *, is_read_only: bool = False) -> list[str]:
        """Returns a command that runs `arguments` on this machine, as process 1."""
        root = shlex.quote(str(self.root))
        script = [f"hostname {self.name}", f"mount --bind {root} {root}", f"mount -t proc proc {root}/proc"]
        for point, (source, is_writable) in self.mounts.items():
            target = self.root / point.lstrip("/")
            target.parent.mkdir(parents=True, exist_ok=True)
            target.mkdir(exist_ok=True) if source.is_dir() else target.touch()
            mode = "rw" if is_writable else "ro"
            script.append(shlex.join(["mount", "--bind", "-o", mode, str(source), str(target)]))
        if is_read_only:
            script.append(f"mount -o remount,bind,ro {root}")
        script.append(f'exec chroot {root} env -i PATH={PATH} "$@"')
        isolate = ["unshare", "--mount", "--uts", "--pid", "--fork", "--kill-child"]
        enter = ["nsenter", f"--net=/run/netns/{self.link}"]
        return [*enter, *isolate, "sh", "-ec", "\n".join(script), "-", *arguments]

    def spawn(self, command: Sequence[str], **options: Any) -> subprocess.Popen[str]:
        """Starts a process that ends with the machine."""
        with self.log.open("a") as log:
            options = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log, **options}
            self.processes.append(subprocess.Popen(command, text=True, **options))
        return self.processes[-1]

    def remove(self) -> None:
        """Kills the machine's processes, and unplugs it."""
        if not self.is_removed:
            self.is_removed = True
            for process in self.processes:
                process.kill()
                process.wait()
            run("ip", "link", "delete", self.link)
            run("ip", "netns", "delete", self.link)


@dataclass
class Image:
    """What the last stage of the Dockerfile declares."""

    user: int
    environment: dict[str, str]
    directory: str
    entry_point: list[str]
    binary: str

    @classmethod
    def read(cls) -> "Image":
        stage = (CHECKOUT / "Dockerfile").read_text().split("\nFROM ")[-1]
        declared = dict(re.findall(r"^([A-Z]+) (.*)", stage, re.M))
        return cls(
            user=int(declared["USER"].split(":")[0]),
            environment=dict(pair.split("=") for pair in declared["ENV"].split()),
            directory=declared["WORKDIR"],
            entry_point=json.loads(declared["ENTRYPOINT"]),
            binary=declared["COPY"].split()[-1],
        )


class Container:
    """The image on a machine: unprivileged, and with a read-only root."""

    def __init__(self, machine: Machine, arguments: list[str], environment: dict[str, str]) -> None:
        self.machine, self.arguments, self.image = machine, arguments, Image.read()
        self.environment = {**self.image.environment, **environment}
        installed = machine.root / self.image.binary.replace("/usr/local", "local")
        try:
            installed.hardlink_to(ZMESH)
        except OSError:
            shutil.copy(ZMESH, installed)
        machine.mounts["/usr/local"] = (machine.root / "local", False)
        self.start()

    def start(self) -> None:
        self.process = self.machine.spawn(self._command(self.arguments))

    def stop(self, by: signal.Signals = signal.SIGTERM) -> None:
        """Signals process 1, and waits for it. After SIGTERM, it must exit cleanly."""
        os.kill(int(run("pgrep", "--parent", str(self.process.pid))), by)
        assert self.process.wait(DEADLINE) == 0 or by != signal.SIGTERM

    def execute(self, *arguments: str) -> str:
        return run(*self._command(arguments))

    def has_voters(self, count: int) -> bool:
        """Whether each of the five Raft groups has this many voters, and no other members."""
        rows = self.execute("zmesh", "member", "list").splitlines()[1:]
        return len(rows) == 5 * count and all(row.split()[2] in ("leader", "voter") for row in rows)

    def _command(self, arguments: Sequence[str]) -> list[str]:
        user = self.image.user
        drop = (
            f"setpriv --reuid {user} --regid {user} --clear-groups --no-new-privs --bounding-set -all".split()
        )
        variables = [f"{name}={value}" for name, value in self.environment.items()]
        environment = ["env", "--chdir", self.image.directory, "ZMESH_TIMEOUT=30s", *variables]
        return self.machine.command([*drop, *environment, *arguments], is_read_only=True)
