"""What a build offers to scripts, dashboards and clients: commands, variables, routes, metrics, Redis.

Each entry has parts, such as the flags of a command or the labels of a metric. In a file, an entry is
a line, with a tab before each part.
"""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from cluster import Cluster, Mirror
from sandbox import Sandbox

Surface = dict[str, set[str]]

VARIABLE = re.compile(r"\b(?:ZMESH|AWS|OTEL)_\w*[A-Z0-9]\b")
SECTION_OF_COMMANDS = re.compile(r"(?m)^(?!Usage|Examples?|Arguments|Exit)[A-Z][\w ,]*:\n((?:  .*\n)+)")
SUBCOMMAND = re.compile(r"(?m)^  (?!help )([a-z][a-z-]*)  ")
# A flag's short name, long name and description.
FLAG = re.compile(r"(?ms)^ {2,6}(?:(-\w), )?(--[\w-]+)(.*?)(?=^ {2,6}--?\w|^\S|\Z)")
METHODS = {"delete", "get", "head", "patch", "post", "put"}
# The objects of OpenAPI whose keys a client sees.
NAMED_BY_KEY = ("content", "headers", "properties", "responses")


def read(file: Path) -> Surface:
    rows = [line.split("\t") for line in file.read_text().splitlines()]
    return {name: set(parts) for name, *parts in rows}


def write(file: Path, surface: Surface) -> None:
    file.write_text("".join("\t".join([name, *sorted(surface[name])]) + "\n" for name in sorted(surface)))


def commands(sandbox: Sandbox, *words: str) -> Surface:
    """A command with its subcommands, and the variables that their help names."""
    text = sandbox.attempt([sandbox.binary, *words, "--help"]).stdout
    path = "".join(f" {word}" for word in words)
    # A line of prose may look like a subcommand.
    if not re.search(rf"Usage: \S+{path}\b", text):
        return {}
    found: Surface = {f"variable {name}": set() for name in VARIABLE.findall(text)}
    found[f"command zmesh{path}"] = set(flags(text))
    for section in SECTION_OF_COMMANDS.findall(text):
        for name in SUBCOMMAND.findall(section):
            found |= commands(sandbox, *words, name)
    return found


def flags(text: str) -> Iterator[str]:
    """Each flag by itself, and followed by its short name, each of its values, and its variable."""
    for short, flag, description in FLAG.findall(text):
        yield flag
        inline = "".join(re.findall(r"(?s)\[possible\s+values:(.*?)\]", description))
        values = re.findall(r"[\w-]+", inline) + re.findall(r"(?m)^ +- ([\w-]+):", description)
        variables = re.findall(r"\[env:\s+(\w+)", description)
        yield from (f"{flag} {detail}" for detail in [short, *values, *variables] if detail)


def routes(cluster: Cluster) -> Surface:
    api = cluster.http("/openapi.json")
    found = {}
    for path, methods in api["paths"].items():
        for method in METHODS.intersection(methods):
            parts = route_parts(api, [methods.get("parameters"), methods[method]])
            found[f"route {method.upper()} {path}"] = {part.strip() for part in parts}
    return found


def route_parts(api: Any, node: Any, followed: tuple[str, ...] = ()) -> Iterator[str]:
    """Parameters, statuses, content types, properties and values of enums, however they are nested."""
    if isinstance(node, list):
        for inner in node:
            yield from route_parts(api, inner, followed)
    if not isinstance(node, dict):
        return
    if reference := node.get("$ref"):
        if reference not in followed:
            kind, name = reference.removeprefix("#/components/").split("/")
            yield from route_parts(api, api["components"][kind][name], (*followed, reference))
        return
    parameter = f"{node['in']} {node['name']} " if "in" in node else ""
    if parameter:
        yield parameter
    yield from (f"{parameter}= {value}" for value in node.get("enum", []))
    for name, inner in node.items():
        if name in NAMED_BY_KEY:
            for key, named in inner.items():
                yield key
                yield from (f"{key} {part}" for part in route_parts(api, named, followed))
        elif not name.startswith("example"):
            yield from (parameter + part for part in route_parts(api, inner, followed))


def metrics(text: str) -> Surface:
    found = {f"metric {name}": {kind} for name, kind in re.findall(r"(?m)^# TYPE (\S+) (\S+)", text)}
    for sample, labels in re.findall(r"(?m)^(\w+)\{(.*)\}", text):
        for name in sample, sample.removesuffix("_count"):
            parts = found.get(f"metric {name}", set())
            parts.update(f"label {label}" for label in re.findall(r'(\w+)="[^"]*"', labels))
    return found


class Observer:
    """Runs the unpacked cluster of a release with its standby, because some metrics need both."""

    def __init__(self, sandbox: Sandbox) -> None:
        source = Cluster(sandbox, "stopped")
        standby = Cluster.standby(sandbox)
        self.clusters = source, standby
        for cluster in self.clusters:
            cluster.start()
            cluster.wait_for_highest_level()
        Mirror(source, standby).assert_follows()
        source.run("log cursors set noise.small1 reader 1")
        self.fixed = commands(sandbox) | routes(source)
        self.fixed |= {f"redis {name}": set() for name in source.redis("COMMAND LIST")}
        self.scraped = ""

    def observe(self) -> Surface:
        """Adds one scrape of each member. Some samples are missing at first, or during an election."""
        for cluster in self.clusters:
            for member in cluster.members:
                self.scraped += cluster.http("/metrics", member=member)
        return self.fixed | metrics(self.scraped)
