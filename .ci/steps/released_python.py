"""Checks that the installed package has every public name and parameter of the given releases.

Usage: released_python.py COMMIT...

Each release is read from the history of the repository, and imported without its extension module.
"""

from __future__ import annotations

import ast
import dataclasses
import importlib
import inspect
import json
import pkgutil
import subprocess
import sys
import tempfile
import textwrap
from collections.abc import Iterator
from types import ModuleType
from typing import Any
from unittest.mock import MagicMock

Surface = dict[str, list[list[Any]]]
"""For each name, the parameters: their name, their kind, and whether they are required."""


def surface() -> Surface:
    package = importlib.import_module("zmesh")
    names = [it.name for it in pkgutil.iter_modules(package.__path__) if not it.name.startswith("_")]
    found: Surface = {}
    for module in [package, *(importlib.import_module(f"zmesh.{name}") for name in names)]:
        found[module.__name__] = []
        for name in public_names(module):
            value, path = getattr(module, name), f"{module.__name__}.{name}"
            found[path] = parameters(value)
            for attribute in attributes(value) if inspect.isclass(value) else ():
                found[f"{path}.{attribute}"] = parameters(getattr(value, attribute, None))
    return found


def public_names(module: ModuleType) -> list[str]:
    """What a module exports, or else what it defines: its imports are not public."""
    imports = [
        it
        for it in ast.walk(ast.parse(inspect.getsource(module)))
        if isinstance(it, (ast.Import, ast.ImportFrom))
    ]
    imported = {alias.asname or alias.name for it in imports for alias in it.names}
    defined = [name for name in vars(module) if not name.startswith("_") and name not in imported]
    return list(getattr(module, "__all__", defined))


def attributes(kind: type) -> set[str]:
    """The public attributes and special methods, with those that only instances have."""
    found: set[str] = set()
    for base in kind.__mro__:
        if base.__module__.partition(".")[0] == "zmesh":
            found.update(vars(base), getattr(base, "__annotations__", ()), assigned(base))
    protocols = {f"__{prefix}{it}__" for it in ("enter", "exit", "iter", "next") for prefix in ("", "a")}
    return {name for name in found if not name.startswith("_") or name in {*protocols, "__bool__"}}


def assigned(kind: type) -> Iterator[str]:
    for node in ast.walk(ast.parse(textwrap.dedent(inspect.getsource(kind)))):
        is_assigned = isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)
        if is_assigned and (text := ast.unparse(node)).rpartition(".")[0] == "self":
            yield text.removeprefix("self.")


def parameters(value: Any) -> list[list[Any]]:
    if inspect.isclass(value):
        # Programs get the other objects from a node.
        is_constructed = value.__name__ in ("Error", "HandlerError", "Node", "TestCluster")
        value = value.__init__ if is_constructed or dataclasses.is_dataclass(value) else None
    if not (inspect.isfunction(value) or inspect.ismethod(value)) or value.__name__.endswith("exit__"):
        return []
    given = inspect.signature(value).parameters.values()
    return [[it.name, it.kind.name, it.default is it.empty] for it in given]


def problems(released: Surface, current: Surface) -> Iterator[str]:
    for path, before in released.items():
        if path not in current:
            yield f"{path} is missing"
            continue
        now = {name: (at, kind, is_required) for at, (name, kind, is_required) in enumerate(current[path])}
        for at, (name, kind, was_required) in enumerate(before):
            if name not in now:
                yield f"{path} lacks the parameter {name}"
            elif kind == "POSITIONAL_OR_KEYWORD" and now[name][:2] != (at, kind) and path not in BY_TYPE:
                yield f"{path} has moved the parameter {name}"
            elif now[name][2] and not was_required:
                yield f"{path} requires the parameter {name}"
        for name in now.keys() - {name for name, *_ in before}:
            if now[name][2]:
                yield f"{path} requires the new parameter {name}"


def released_surface(commit: str) -> Surface:
    if not subprocess.check_output(["git", "ls-tree", commit, "python/src"]):
        return {}
    with tempfile.TemporaryDirectory() as folder:
        archive = subprocess.check_output(["git", "archive", f"{commit}:python/src"])
        subprocess.run(["tar", "x", "-C", folder], input=archive, check=True)
        found: Surface = json.loads(subprocess.check_output([sys.executable, __file__, "--list", folder]))
        return found


def main(arguments: list[str]) -> int:
    if arguments[0] == "--list":
        sys.path.insert(0, arguments[1])
        sys.modules["zmesh._native"] = MagicMock()
        print(json.dumps(surface()))
        return 0
    current, failures = surface(), 0
    for commit in arguments:
        released = released_surface(commit)
        found = sorted(problems(released, current))
        print(f"{commit}: {len(released)} Python names, {len(found)} problems", *found, sep="\n  ")
        failures += len(found)
    return min(failures, 1)


BY_TYPE = ("zmesh.txn.Condition", "zmesh.txn.Operation")
"""Two releases order their parameters differently, so these tell the forms apart by the first one's type."""

if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
