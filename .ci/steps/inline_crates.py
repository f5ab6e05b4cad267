"""Merges the rustdoc JSON of the zmesh crates into one document, as if they were one crate.

cargo-semver-checks does not follow re-exports into other crates, and it ignores hidden items.
Almost all of the API is re-exported, and hidden items are released too. What is only reachable
through a module named `__private` is no API, and is left out.

Usage: inline_crates.py ROOT.json [OTHER.json ...] > merged.json
"""

import json
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

Json = Any

# Each crate gets its own range of item ids.
STRIDE = 10_000_000
ID_FIELDS = {"id", "items", "impls", "implementations", "variants", "fields", "tuple"}


def renumber(value: Json, new_id: Callable[[int], int], is_id: bool = False) -> Json:
    """Returns `value` with every item id replaced."""
    if isinstance(value, dict):
        return {key: renumber(inner, new_id, key in ID_FIELDS) for key, inner in value.items()}
    if isinstance(value, list):
        return [renumber(inner, new_id, is_id) for inner in value]
    return new_id(value) if is_id and isinstance(value, int) else value


def definition(summary: Json) -> tuple[str, ...]:
    """Identifies an item across documents."""
    return (summary["kind"], *summary["path"])


def is_private(item: Json) -> bool:
    """Whether the item is a `__private` module, or a re-export of one."""
    return item is not None and item["inner"].get("use", item)["name"] == "__private"


def merge(crates: list[Json]) -> Json:
    """Merges the documents into the first one."""
    defined = {
        definition(summary): number * STRIDE + int(item)
        for number, crate in enumerate(crates)
        for item, summary in crate["paths"].items()
        if summary["crate_id"] == 0
    }
    merged = {**crates[0], "index": {}, "paths": {}, "external_crates": {}}
    for number, crate in enumerate(crates):

        def new_id(item: int, crate: Json = crate, offset: int = number * STRIDE) -> int:
            summary = crate["paths"].get(str(item))
            return defined.get(definition(summary), offset + item) if summary else offset + item

        def new_crate(crate_id: int, offset: int = number * 10_000) -> int:
            return crate_id and offset + crate_id

        for crate_id, external in crate["external_crates"].items():
            merged["external_crates"][new_crate(int(crate_id))] = external
        for table in "index", "paths":
            for item, entry in crate[table].items():
                # An item of another zmesh crate is taken from that crate's document.
                if new_id(int(item)) // STRIDE == number:
                    entry = {**renumber(entry, new_id), "crate_id": new_crate(entry["crate_id"])}
                    merged[table][new_id(int(item))] = entry
    for item in merged["index"].values():
        item["links"] = {}
        item["attrs"] = [attr for attr in item["attrs"] if "doc(hidden)" not in json.dumps(attr)]
        if module := item["inner"].get("module"):
            module["items"] = [it for it in module["items"] if not is_private(merged["index"].get(it))]
    return merged


if __name__ == "__main__":
    json.dump(merge([json.loads(Path(file).read_text()) for file in sys.argv[1:]]), sys.stdout)
