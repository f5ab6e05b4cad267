"""Runs Valkey's own tests against the port. Fails unless 95 % of those that are counted pass.

    ZMESH=target/release/zmesh python3 tests/python/redis/valkey_suite.py SOURCES [UNIT...]

SOURCES is an unpacked Valkey release, and the runner needs tclsh. The output for each unit is saved as
SOURCES/UNIT.log.

Tests that Valkey tags as slow or as depending on its internals are not counted. Those in valkey_skipped.txt
cannot be run, and count as failures.
"""

from __future__ import annotations

import re
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

from nodes import Cluster

UNITS = (
    "type/string type/incr bitops bitfield hyperloglog expire keyspace scan sort dump multi type/hash "
    "type/set type/zset type/list type/stream type/stream-cgroups pubsub pubsubshard scripting"
)
TAGS = (
    "-slow -needs:debug -needs:pfdebug -needs:repl -needs:config-maxmemory -needs:config-resetstat "
    "-needs:save -needs:latency"
)
# Text to replace in a unit, once, before it is run.
EDITS = {
    # This part needs no second server, although it is tagged like those that do.
    "pubsubshard": ("pubsubshard external:skip", "pubsubshard"),
    # The unit runs with EVAL, but not again with FUNCTION and FCALL, which the port does not have.
    "scripting": ("foreach is_eval {0 1}", "foreach is_eval {1}"),
}
SHARE_MIN = 0.95
HERE = Path(__file__).resolve().parent


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return int(listener.getsockname()[1])


def run(sources: Path, unit: str) -> str:
    """Returns the runner's output for one unit."""
    if unit in EDITS:
        text = (sources / f"tests/unit/{unit}.tcl").read_bytes()
        old, new = (it.encode() for it in EDITS[unit])
        assert old in text
        unit += "-edited"
        (sources / f"tests/unit/{unit}.tcl").write_bytes(text.replace(old, new, 1))
    with tempfile.TemporaryDirectory() as folder, Cluster(Path(folder), ["n1"], "--sync=never") as cluster:
        command = ["./runtest", "--host", "127.0.0.1", "--port", str(cluster.ports["n1"])]
        command += ["--single", f"unit/{unit}", "--ignore-encoding", "--ignore-digest", "--durable"]
        command += ["--clients", "1", "--timeout", "300", "--tags", TAGS]
        # The runner itself listens 32 below its base port.
        command += ["--baseport", str(free_port() + 32)]
        command += ["--skipfile", str(HERE / "valkey_skipped.txt")]
        ran = subprocess.run(
            command, cwd=sources, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False
        )
    return re.sub(r"\x1b\[[0-9;]*m", "", ran.stdout.decode(errors="replace"))


def main(sources: Path, units: list[str]) -> int:
    print("| unit | pass | fail | not run |\n|---|---:|---:|---:|")
    passed, counted, unfinished = 0, 0, []
    for unit in units:
        said = run(sources, unit)
        (sources / f"{Path(unit).name}.log").write_text(said)
        counts = [len(re.findall(rf"^\[{word}\]", said, re.MULTILINE)) for word in ("ok", "err", "skip")]
        passed, counted = passed + counts[0], counted + sum(counts)
        if "The End" not in said or "[TIMEOUT]" in said or "[exception]" in said:
            unfinished.append(unit)
        print(f"| `{unit}` | {' | '.join(map(str, counts))} |", flush=True)
    print(f"\n{passed} of {counted} tests pass ({passed / max(counted, 1):.1%})")
    if unfinished:
        print(f"These units did not finish: {', '.join(unfinished)}")
    return 1 if unfinished or passed < SHARE_MIN * counted else 0


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]), sys.argv[2:] or UNITS.split()))
