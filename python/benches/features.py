"""Times the features through each interface, beside what a user would pick instead.

    pip install './python[bench]'
    ZMESH=target/dist/zmesh ZMESH_RIVALS=target/rivals/release/zmesh-rivals \\
        python python/benches/features.py

It needs Python 3.11, and on the PATH etcd, etcdctl and nats-server 2.10 or later. Each input gets new
servers, one of each system, and all of them sync a write before they reply. The systems take turns, and the
median round counts.
"""

from __future__ import annotations

import argparse
import math
import statistics
import sys
from collections import defaultdict
from contextlib import ExitStack
from dataclasses import dataclass, field
from operator import truediv

from interfaces.catalog import FEATURES, INTERFACES, Feature, peer
from interfaces.rust import Rust
from interfaces.system import Input, Servers, System, Timer

ROUND_SECONDS = 0.04
"""A round repeats its operation for about this long."""
STEP = 4
"""Growth is measured from a part of the large input, which is this many times smaller."""
EXPONENT_MAX = 1.25
"""A cost that grows with a higher power of its input is flagged. The margin is for noise."""


@dataclass
class Row:
    """The results of one feature through one interface, by size of the input."""

    feature: Feature
    interface: type[System]
    seconds: dict[int, float] = field(default_factory=dict)
    to_peer: dict[int, float] = field(default_factory=dict)
    to_rust: dict[int, float] = field(default_factory=dict)

    def worst(self) -> float:
        """The lowest ratio to the peer, or without one that of the large input to Rust."""
        return min(self.to_peer.values(), default=self.to_rust.get(self.feature.large, math.inf))

    def growth(self) -> float:
        """The power of the input with which the time grows."""
        return math.log(self.seconds[self.feature.large] / self.seconds[part_of(self.feature)], STEP)

    def __str__(self) -> str:
        feature, other, growth = self.feature, peer(self.interface, self.feature), self.growth()
        to_rust = self.to_rust.get(feature.large)
        cells = [
            str(feature),
            self.interface.name,
            "; ".join(f"{1e3 * self.seconds[it]:,.2f}" for it in (feature.small, feature.large)),
            other.name if other else "",
            "; ".join(f"{it:.2f}" for it in self.to_peer.values()),
            f"{to_rust:.2f}" if to_rust else "",
            f"**{growth:.1f}**" if growth > EXPONENT_MAX else f"{growth:z.1f}",
        ]
        return f"| {' | '.join(cells)} |"


def part_of(feature: Feature) -> int:
    """The size from which growth is measured."""
    return feature.large // STEP


def take_turns(timers: dict[type[System], Timer], rounds: int) -> dict[type[System], list[float]]:
    """Returns each system's seconds for one operation in each round, after a warm-up."""
    repeats = {}
    for system, timer in timers.items():
        timer(1)
        repeats[system] = math.ceil(ROUND_SECONDS / timer(1))
    seconds = defaultdict(list)
    for _ in range(rounds):
        for system, timer in timers.items():
            seconds[system].append(timer(repeats[system]) / repeats[system])
    return seconds


def measure(feature: Feature, size: int, rows: list[Row], options: argparse.Namespace) -> None:
    """Adds the results for one size to the rows of a feature."""
    peers = {row.interface: peer(row.interface, feature) for row in rows if size != part_of(feature)}
    rust = [Rust] if size == feature.large and Rust.has(feature.name) else []
    kinds = dict.fromkeys([*(row.interface for row in rows), *filter(None, peers.values()), *rust])
    with ExitStack() as stack:
        servers = Servers(stack)
        systems = {it(servers): Input(it.__name__.lower(), size, options.seed) for it in kinds}
        timers = {type(it): it.timer(feature.name, given) for it, given in systems.items()}
        seconds = take_turns(timers, options.rounds)
        for system, given in systems.items():
            system.check(feature.name, given)
    for row in rows:
        ours = seconds[row.interface]
        row.seconds[size] = statistics.median(ours)
        if other := peers.get(row.interface):
            row.to_peer[size] = statistics.median(map(truediv, seconds[other], ours))
        if rust and row.interface is not Rust:
            row.to_rust[size] = statistics.median(map(truediv, seconds[Rust], ours))


def main() -> None:
    """Prints the table, with the worst ratios first."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--feature", action="append", choices=[it.name for it in FEATURES])
    parser.add_argument("--interface", action="append", choices=[it.name for it in INTERFACES])
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--test", action="store_true", help="only check that it runs, on small inputs")
    options = parser.parse_args()
    features = [it for it in FEATURES if it.name in (options.feature or [it.name])]
    interfaces = [it for it in INTERFACES if it.name in (options.interface or [it.name])]
    if options.test:
        options.rounds = 1
    table = []
    for number, feature in enumerate(features, 1):
        print(f"{number} of {len(features)}: {feature.name}", file=sys.stderr)
        rows = [Row(feature, it) for it in interfaces if it.has(feature.name)]
        for size in [feature.small] if options.test else [feature.small, part_of(feature), feature.large]:
            measure(feature, size, rows, options)
        table += rows
    if not options.test:
        print("| feature and inputs | interface | ms | peer | to the peer | to Rust | growth |")
        print("|---|---|--:|---|--:|--:|--:|")
        print(*sorted(table, key=Row.worst), sep="\n")


if __name__ == "__main__":
    main()
