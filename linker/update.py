"""Writes order.ld: the functions that the members of a cluster run, those that run often first.

Needs valgrind and binutils:  python3 linker/update.py target/release/zmesh
"""

import re
import socket
import subprocess
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

OFTEN = 500
PORTS = ["--redis", "--http", "--tcp-kv", "--tcp-log"]


def free_address() -> str:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return f"tcp://127.0.0.1:{server.getsockname()[1]}"


def profile(binary: Path, folder: Path) -> str:
    """What callgrind has seen of three members, at rest and under load."""
    addresses = {name: free_address() for name in ("n1", "n2", "n3")}
    members = [
        subprocess.Popen(
            ["valgrind", "-q", "--tool=callgrind", "--demangle=no", "--compress-strings=no"]
            + [binary, "serve", f"--id={name}", f"--data-dir={name}", f"--bind={address}"]
            + ["--members=n1,n2,n3", *(f"{port}=127.0.0.1:0" for port in PORTS)]
            + [f"--peer={other}" for other in addresses.values() if other != address],
            cwd=folder,
        )
        for name, address in addresses.items()
    ]
    try:
        time.sleep(30)
        work = ["request", "set", "get", "append", "--keys=1000", "--outstanding=4"]
        subprocess.run([binary, "bench", *work, f"--connect={addresses['n1']}"], check=True)
    finally:
        for member in members:
            member.terminate()
            member.wait(60)
    return "".join(file.read_text() for file in folder.glob("callgrind.out.*"))


def pattern(symbol: str) -> str:
    """A symbol without the hashes that change with each build."""
    symbol = re.sub(r"(?<=17h)[0-9a-f]{16}E.*|(\.llvm)?\.\d+$", "", symbol)
    return re.sub(r"Cs[0-9A-Za-z]{8,12}_", "*", symbol) + "*"


def main() -> None:
    with tempfile.TemporaryDirectory() as folder:
        binary = Path(folder, "zmesh")
        subprocess.run(["objcopy", "--strip-debug", sys.argv[1], binary], check=True)
        own = set(subprocess.check_output(["nm", "--defined-only", binary], text=True).split())
        seen = profile(binary, Path(folder))
    calls: Counter[str] = Counter()
    for symbol, count in re.findall(r"^cfn=([^'\n]+).*\ncalls=(\d+)", seen, re.MULTILINE):
        if symbol in own:
            calls[pattern(symbol)] += int(count)
    lines = ["/* Written by update.py; build.rs says why. */", "SECTIONS { .text.member : {"]
    for is_often in (True, False):
        names = sorted(name for name, count in calls.items() if (count >= OFTEN) == is_often)
        lines += ["*(", *(f".text*.{name}" for name in names), ")"]
    lines += ["} } INSERT BEFORE .text;", ""]
    Path(__file__).with_name("order.ld").write_text("\n".join(lines))


if __name__ == "__main__":
    main()
