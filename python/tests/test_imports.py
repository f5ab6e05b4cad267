"""The modules of the package have an order, which the README describes."""

from __future__ import annotations

import ast
import graphlib
from collections.abc import Iterator
from pathlib import Path

import zmesh

PACKAGE = Path(zmesh.__file__).parent


def imports(path: Path) -> Iterator[str]:
    """Includes the imports inside functions, and those for type checkers."""
    for node in ast.walk(ast.parse(path.read_text("utf-8"))):
        if isinstance(node, ast.ImportFrom) and node.level:
            for name in [node.module] if node.module else [it.name for it in node.names]:
                yield name if any(PACKAGE.glob(f"{name}.py*")) else "__init__"
        elif isinstance(node, (ast.Import, ast.ImportFrom)):
            assert " zmesh" not in ast.unparse(node), f"{path.name} must use relative imports"


def test_imports_have_no_cycle() -> None:
    graph = {path.stem: set(imports(path)) for path in PACKAGE.glob("*.py")}
    assert "_node" in graph["aio"]
    graphlib.TopologicalSorter(graph).prepare()  # Its error names the modules of a cycle.
