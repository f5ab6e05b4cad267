"""Follows docs/operating/production.md literally, with a root shell on each of its machines.

A line `HOSTS# COMMAND` runs on each of those hosts. The lines below it are its standard output, in which
`...` matches any text. `<name>` there stands for the whole output, which later commands paste. A command
must succeed, unless the page shows an `error:`; then it must fail with that message.
"""

import re
import select
import shutil
import subprocess
from pathlib import Path

from machines import DEADLINE, Machine, Network, blocks


class Shell:
    """A root shell on a new machine, which has the release archive and the shared backup directory."""

    def __init__(self, machine: Machine, archives: Path, backups: Path) -> None:
        self.root = root = machine.root
        for directory in "etc/systemd/system", "var/lib":
            (root / directory).mkdir(parents=True)
        (root / "etc/passwd").write_text("root:x:0:0::/root:/bin/bash\n")
        (root / "etc/group").write_text("root:x:0:\n")
        (root / "etc/login.defs").write_text("USERGROUPS_ENAB yes\n")
        (root / "etc/pam.d").mkdir()
        (root / "etc/pam.d/runuser").write_text(
            "auth sufficient pam_rootok.so\nsession required pam_permit.so\n"
        )
        (root / "dev").mkdir()
        (root / "dev/fd").symlink_to("/proc/self/fd")
        shutil.copy(Path(__file__).with_name("systemctl"), root / "local/sbin")
        for file in archives.iterdir():
            (root / "root" / file.name).hardlink_to(file)
        if machine.name != "app":
            machine.mounts["/mnt/zmesh-backups"] = (backups, True)
        command = machine.command(["env", "--chdir", "/root", "bash", "-o", "pipefail"])
        self.process = machine.spawn(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)

    def run(self, command: str) -> tuple[int, str, str]:
        """Returns the exit code, the standard output and the standard error."""
        assert self.process.stdin and self.process.stdout
        self.process.stdin.write(f"{{ {command}\n}} </dev/null >/run/out 2>/run/err; echo $?\n")
        self.process.stdin.flush()
        has_ended = select.select([self.process.stdout], [], [], DEADLINE)[0]
        out, err = ((self.root / "run" / name).read_text() for name in ("out", "err"))
        assert has_ended, f"{command} does not end\n{out}{err}"
        return int(self.process.stdout.readline()), out, err


def steps() -> list[tuple[list[str], str, list[str]]]:
    """Returns the hosts, the command and the output of each step."""
    found: list[tuple[list[str], str, list[str]]] = []
    for line in blocks("production.md", "shell-session"):
        if prompt := re.fullmatch(r"([a-z,]+)# (.*)", line):
            found.append((prompt[1].split(","), prompt[2], []))
        else:
            found[-1][2].append(line)
    return found


def is_shown(shown: str, actual: str) -> bool:
    parts = (re.escape(" ".join(part.split())) for part in shown.split("..."))
    return re.fullmatch(".*".join(parts), " ".join(actual.split())) is not None


def test_the_guide_leads_from_init_through_total_loss_to_a_restored_cluster(
    network: Network, archives: Path, tmp_path: Path
) -> None:
    backups = tmp_path / "backups"
    backups.mkdir()
    shells = {name: Shell(network.add(name), archives, backups) for name in ("a", "b", "c", "app")}
    copied: dict[str, str] = {}
    for hosts, command, lines in steps():
        shown = "\n".join(lines)
        for host in hosts:
            code, out, err = shells[host].run(re.sub(r"<[a-z ]+>", lambda name: copied[name[0]], command))
            print(f"{host}# {command}\n{out}{err}", end="")
            assert (code != 0) == shown.startswith("error:"), f"{host}# {command}: exit code {code}"
            if shown.startswith("<"):
                (copied[shown],) = out.split()
            elif shown:
                assert is_shown(shown, err if code else out), f"{host}# {command}: the page shows {shown}"
    assert len(copied) == 5, "the page was not read to its end"
