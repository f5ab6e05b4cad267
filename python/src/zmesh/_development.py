"""Finds the development cluster of the working directory, as the `zmesh` command does.

Such clusters share their name and compete for the same ports, so only a running process identifies one.
"""

from __future__ import annotations

import json
import logging
import os
import socket
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from . import _native
from ._runtime import wait
from .errors import Unreachable

_PROBE_TIMEOUT = 0.1
_MEMBER_LABEL = "_development"
_log = logging.getLogger("zmesh")


@dataclass(frozen=True)
class DevelopmentCluster:
    """The cluster that `zmesh cluster start` has recorded in a directory."""

    directory: Path
    name: str
    running: list[str]
    stopped: list[str]

    @classmethod
    def find(cls) -> DevelopmentCluster | None:
        """Reads the cluster in ``ZMESH_CLUSTER_DIR``, or else the nearest ``zmesh-cluster``."""
        named = os.environ.get("ZMESH_CLUSTER_DIR")
        file = Path(named, "cluster.json") if named else _nearest_file()
        if file is None:
            return None
        if not file.exists():  # A script may set it for all its steps, and use `zmesh serve` in some.
            _log.warning("ZMESH_CLUSTER_DIR has no cluster in %s, so the default address is used", named)
            return None
        try:
            state = json.loads(file.read_bytes())
            running = [
                it["address"] for it in state["nodes"] if _runs_in(it.get("process"), file.parent / it["id"])
            ]
            stopped = [it["address"] for it in state["nodes"] if it["address"] not in running]
            return cls(file.parent, state["cluster"], running, stopped)
        except (AttributeError, KeyError, OSError, TypeError, ValueError) as error:
            remedy = "select a development cluster with ZMESH_CLUSTER_DIR, or a node with ZMESH_CONNECT"
            raise _unreachable(f"cannot read {file}: {error}", remedy) from error

    def addresses(self) -> list[str]:
        """Returns the addresses to dial. A program may start before its cluster does."""
        remedy = f"run `zmesh cluster start --dir {self.directory}`"
        for address in filter(_accepts, self.stopped):
            problem = f"another process has {address} of a stopped member"
            if not self.running:
                raise _unreachable(problem, f"{remedy}, or specify a node with ZMESH_CONNECT")
            _log.warning("%s: %s", problem, remedy)
        if not self.running:
            _log.warning("the development cluster is stopped: %s", remedy)
        return self.running or self.stopped


def refuse_development_members(node: _native.Node, directory: str, addresses: list[str]) -> None:
    """Stops a new node that has reached a development cluster, although ``directory`` has none."""
    if not any(map(_accepts, addresses)):
        return
    has_responded = wait(node.first_links(node.timeout))
    labels = [labels for *_, labels in node.peers()]
    if any(_MEMBER_LABEL in it for it in labels):
        problem = "another development cluster has the default ports"
    elif not (labels or has_responded):
        problem = "the process on the default ports does not respond"
    else:
        return
    wait(node.stop())
    remedy = "correct ZMESH_CLUSTER_DIR, or specify a node with ZMESH_CONNECT"
    raise _unreachable(f"ZMESH_CLUSTER_DIR has no cluster in {directory}, and {problem}", remedy)


def warn_if_bypassed(listed: str) -> None:
    """Warns if ``ZMESH_CONNECT``, which may be stale, leads to another cluster on this machine."""
    addresses = listed.replace("localhost", "127.0.0.1").replace(",", " ").split()
    local = [it for it in addresses if it.startswith("tcp://127.0.0.1:") and "#" not in it]
    try:
        cluster = DevelopmentCluster.find() if local else None
    except Unreachable:
        return
    for it in local:
        if cluster and it not in cluster.running and (it not in cluster.stopped or _accepts(it)):
            text = "ZMESH_CONNECT leads to %s, which is not the development cluster in %s"
            _log.warning(text, it, cluster.directory)
            return


def _nearest_file() -> Path | None:
    try:
        here = Path.cwd()
    except OSError:
        return None
    files = (it / "zmesh-cluster" / "cluster.json" for it in (here, *here.parents))
    file = next(filter(os.path.exists, files), None)
    # Another user's file could lead the program to that user's cluster.
    if file and file.stat().st_uid != os.geteuid():
        _log.warning("%s is another user's, and is ignored", file)
        return None
    return file


def _runs_in(process: dict[str, Any] | None, directory: Path) -> bool:
    """Compares the start time too where Linux has recorded it, because PIDs are reused."""
    if process is None:
        return False
    try:
        if "@" not in process["started"]:
            os.kill(process["pid"], 0)
            return True
        stat = Path(f"/proc/{process['pid']}/stat").read_text(errors="replace")
        # The processes of a copied cluster run in the original.
        found = f"/proc/{process['pid']}/cwd"
        if os.path.exists(found) and not directory.samefile(found):
            return False
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    except OSError:
        return False
    state, *fields = stat.rpartition(")")[2].split()
    return state not in "ZX" and f"{fields[18]}@{boot}" == str(process["started"])


def _accepts(address: str) -> bool:
    host, _, port = address.removeprefix("tcp://").rpartition(":")
    try:
        socket.create_connection((host, int(port)), _PROBE_TIMEOUT).close()
    except (OSError, ValueError):
        return False
    return True


def _unreachable(message: str, remedy: str) -> Unreachable:
    return Unreachable(message, code="NODE_NOT_FOUND", effect="none", retry=True, next_step=remedy)
