"""Random commands get the same replies as from Valkey. commands.txt contains their templates."""

from __future__ import annotations

import os
import random
import re
import socket
from collections.abc import Iterator
from io import BufferedIOBase
from pathlib import Path
from typing import Any

import pytest
from nodes import Cluster

FORMS = Path(__file__).with_name("commands.txt").read_text().splitlines()
WORDS = {
    "K": "k1 k2 k3",
    "V": "a b c 7 -2",
    # The bytes of a HyperLogLog differ in its cached count, so no other command may read one.
    "P": "p1 p2",
    "N": "0 1 2 3 9 -1 -2 -9",
    "F": "1 2.5 -0.25 7",
    "B": "-inf +inf 1 (1 2.5 (7",
    "I": "0 1-1 2 5-0 5-1 5-2",
    "T": "1 9000000000 9000000001",
}
UNORDERED = {"keys", "hkeys", "hvals", "smembers", "sunion", "sinter", "sdiff"}


def commands(rng: random.Random) -> Iterator[str]:
    """Yields commands mostly for one data type; otherwise nearly all would be refused."""
    letter = rng.choice("sbhlpzx")
    for form in rng.choices(FORMS, [20 if form[0] == letter else 1 for form in FORMS], k=150):
        words = re.sub(r"\[(.*?)\]", lambda option: rng.choice(["", option[1]]), form).split()
        chosen = (rng.choice(word.split("|")) for word in words)
        yield " ".join(rng.choice(WORDS.get(word, word).split()) for word in chosen)


def reply(stream: BufferedIOBase) -> Any:
    line = stream.readline().rstrip()
    if line[0] in b"*~%":
        return [line, *(reply(stream) for _ in range(int(line[1:]) * (2 if line[0] in b"%" else 1)))]
    if line[0] in b"$" and line != b"$-1":
        return stream.read(int(line[1:]) + 2)
    # A command may have two errors, and either may be reported.
    return b"error" if line[0] in b"-" else line


@pytest.mark.parametrize("protocol", [2, 3])
def test_replies_are_the_same(cluster: Cluster, valkey: Path, protocol: int) -> None:
    with (
        socket.create_connection(("127.0.0.1", cluster.ports["n3"]), 60) as ours,
        socket.socket(socket.AF_UNIX) as theirs,
    ):
        theirs.connect(str(valkey))
        streams, differences = [it.makefile("rwb") for it in (ours, theirs)], []
        for seed in range(int(os.environ.get("ZMESH_SEEDS", "150"))):
            # A command that the port handles itself ends a batch, so only part of the data is committed.
            lines = ["flushall", *commands(random.Random(seed))]
            lines[20::40] = ["ping"] * len(lines[20::40])
            for stream in streams:
                stream.write("\r\n".join([f"hello {protocol}", *lines, ""]).encode())
                stream.flush()
                reply(stream)
            for line, *both in [(line, *map(reply, streams)) for line in lines]:
                found, wanted = map(sorted, both) if line.split()[0] in UNORDERED else both
                if found != wanted:
                    differences.append(f"seed {seed}: {line}: {found}, not {wanted}")
                    break
    assert not differences, "\n".join(differences)
