"""Runs Valkey's own tests against the port, and prints how many pass.

    ZMESH=target/release/zmesh python3 tests/python/redis/valkey_suite.py SOURCES [UNIT...]

SOURCES is an unpacked Valkey release. The runner needs tclsh, and valkey-server in VALKEY_BIN_DIR, although
it does not start a server. The output for each unit is saved as SOURCES/UNIT.log.
"""

from __future__ import annotations

import re
import subprocess
import sys
import tempfile
from pathlib import Path

from nodes import Cluster

UNITS = (
    "type/string type/incr bitops bitfield expire keyspace scan multi type/hash type/set type/zset type/list "
    "type/stream type/stream-cgroups pubsub"
)
# Skips tests of Valkey's internals, selected by its own tags.
TAGS = (
    "-slow -needs:debug -needs:repl -needs:config-maxmemory -needs:config-resetstat "
    "-needs:save -needs:latency"
)
HERE = Path(__file__).resolve().parent


def run(sources: Path, unit: str) -> str:
    """Returns the runner's output for one unit."""
    with tempfile.TemporaryDirectory() as folder, Cluster(Path(folder), ["n1"], "--sync=never") as cluster:
        command = ["./runtest", "--host", "127.0.0.1", "--port", str(cluster.ports["n1"]), "--singledb"]
        command += ["--single", f"unit/{unit}", "--ignore-encoding", "--ignore-digest", "--durable"]
        command += ["--clients", "1", "--timeout", "60", "--tags", TAGS]
        command += ["--skipfile", str(HERE / "valkey_skipped.txt")]
        ran = subprocess.run(
            command, cwd=sources, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False
        )
    return re.sub(r"\x1b\[[0-9;]*m", "", ran.stdout.decode(errors="replace"))


def main(sources: Path, units: list[str]) -> None:
    print("| unit | pass | fail | skipped |\n|---|---:|---:|---:|")
    for unit in units:
        said = run(sources, unit)
        (sources / f"{Path(unit).name}.log").write_text(said)
        counts = [str(len(re.findall(rf"^\[{word}\]", said, re.MULTILINE))) for word in ("ok", "err", "skip")]
        late = " (did not end)" if "[TIMEOUT]" in said or "[exception]" in said else ""
        print(f"| `{unit}`{late} | {' | '.join(counts)} |", flush=True)


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2:] or UNITS.split())
