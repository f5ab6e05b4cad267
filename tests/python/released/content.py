"""Listings of what a cluster holds, and their comparison with what the release itself listed."""

import hashlib
import importlib
import json
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, Protocol, cast

from cluster import Cluster
from releases import Release

# Questions with their answers.
Listing = Iterator[tuple[str, Any]]

TEXT_MAX = 100
LIST_TEXT_MAX = 400


class Stored(Protocol):
    """A module of `stored`: what one release's data has that the data before it lacks.

    Everything is read as users read it, because a later build may store it differently. Names that
    start with `noise` or `load` are left out: they were being written when the members were killed.
    """

    def portable(self, cluster: Cluster) -> Listing:
        """Lists what a dump, a backup and a standby keep too."""

    def local(self, cluster: Cluster) -> Listing:
        """Lists what only the members' own directories keep."""

    def use_portable(self, cluster: Cluster) -> None:
        """Continues to work with the portable data."""

    def use_local(self, cluster: Cluster) -> None:
        """Continues to work with the rest. It precedes `use_portable`."""

    def assert_acknowledged(self, cluster: Cluster, receipts: list[str]) -> None:
        """Finds each write that was acknowledged before the members were killed."""


def stored_by(release: Release) -> Stored:
    return cast(Stored, importlib.import_module(f"stored.level{release.level}"))


def only(row: dict[str, Any], fields: str) -> dict[str, Any]:
    return {field: row.get(field) for field in fields.split()}


def each(rows: Iterable[dict[str, Any]], fields: str) -> list[dict[str, Any]]:
    return [only(row, fields) for row in rows]


def pairs(flat: list[Any]) -> list[tuple[Any, Any]]:
    """The fields and values of a Redis reply."""
    return list(zip(flat[::2], flat[1::2], strict=True))


def has_objects(value: object) -> bool:
    if isinstance(value, list | tuple):
        return any(map(has_objects, value))
    return isinstance(value, dict)


def shortened(value: Any) -> Any:
    """Replaces long texts and lists by their digest. Objects stay, because they may gain fields."""
    if isinstance(value, dict):
        return {field: shortened(inner) for field, inner in value.items()}
    if not isinstance(value, str | list | tuple):
        return value
    text = json.dumps(value)
    limit = TEXT_MAX if isinstance(value, str) else LIST_TEXT_MAX
    if len(text) > limit and not has_objects(value):
        return f"length {len(value)}, sha256 {hashlib.sha256(text.encode()).hexdigest()[:16]}"
    return value if isinstance(value, str) else [shortened(inner) for inner in value]


def answers(listing: Listing) -> dict[str, Any]:
    found = {}
    for question, answer in listing:
        assert question not in found, f"{question!r} is listed twice"
        found[question] = shortened(answer)
    return found


def write(file: Path, listing: Listing) -> None:
    entries = answers(listing).items()
    lines = [f"{json.dumps(question)}: {json.dumps(answer, sort_keys=True)}" for question, answer in entries]
    file.write_text("{\n" + ",\n".join(lines) + "\n}\n")


def differences(found: Any, expected: Any, place: str) -> Iterator[str]:
    """An object may have further fields, because later builds report more."""
    if isinstance(expected, dict) and isinstance(found, dict):
        for field, inner in expected.items():
            yield from differences(found.get(field, "<missing>"), inner, f"{place} > {field}")
    elif isinstance(expected, list) and isinstance(found, list):
        if len(found) != len(expected):
            yield f"{place}: expected {len(expected)} items, found {len(found)}: {found!s:.600}"
            return
        for index, inner in enumerate(expected):
            yield from differences(found[index], inner, f"{place}[{index}]")
    elif found != expected:
        yield f"{place}: expected {expected!r:.300}, found {found!r:.300}"


def assert_holds(listing: Listing, file: Path) -> None:
    found = answers(listing)
    expected = json.loads(file.read_text())
    problems = list(differences(found, expected, file.name))
    problems += [f"{file.name} lacks {question!r}" for question in found.keys() - expected.keys()]
    if problems:
        raise AssertionError(f"{len(problems)} differences from {file}:\n" + "\n".join(problems[:20]))
