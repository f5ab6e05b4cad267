"""The programs of the released manual, as commands that run them with this build's library."""

import json
import re
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import changes
import pytest
from sandbox import Command

# What the Rust programs may use.
CRATES = ("bytes", "serde", "serde_json", "tempfile", "tokio", "zmesh")


@dataclass(frozen=True)
class Block:
    """A fenced block of code, and the line of its opening fence."""

    page: str
    line: int
    code: str

    def __str__(self) -> str:
        return f"{self.page}:{self.line}"

    @property
    def name(self) -> str:
        return re.sub(r"\W", "_", str(self)).lower()

    @property
    def has_changed(self) -> bool:
        return changes.is_announced(changes.PROGRAMS, str(self))


def blocks_by_page(manual: Path, language: str) -> dict[str, list[Block]]:
    pages: dict[str, list[Block]] = {}
    for path in sorted(manual.rglob("*.md")):
        page = str(path.relative_to(manual))
        text = path.read_text()
        for fence in re.finditer(rf"(?ms)^```{language}\b.*?\n(.*?)^```", text):
            line = text.count("\n", 0, fence.start()) + 1
            pages.setdefault(page, []).append(Block(page, line, fence[1]))
    return pages


def source(blocks: list[Block]) -> str:
    """Joins blocks of one page. They keep their line numbers, so an error points into the page."""
    text = ""
    for block in blocks:
        text += "\n" * (block.line - text.count("\n")) + block.code
    return text


class Programs:
    """The programs in one language. Those that the changelog names are skipped."""

    def __init__(self, manual: Path, language: str, folder: Path) -> None:
        self.pages = blocks_by_page(manual, language)
        self.folder = folder

    def select(self, page: str, *indexes: int) -> list[Block]:
        """These blocks of a page, counted from 0, or all of them."""
        selected = [self.pages[page][index] for index in indexes] or self.pages[page]
        for block in selected:
            if block.has_changed:
                pytest.skip(f"the changelog announces that {block} changes")
        return selected


class PythonPrograms(Programs):
    def __init__(self, manual: Path, folder: Path) -> None:
        super().__init__(manual, "python", folder)

    def file(self, page: str, *indexes: int, before: str = "", after: str = "") -> Path:
        """Saves the blocks as one program. `before` and `after` supply what the page leaves to its reader."""
        blocks = self.select(page, *indexes)
        file = self.folder / f"{blocks[0].name}.py"
        file.write_text(before + source(blocks) + after)
        return file

    def command(self, page: str, *indexes: int, before: str = "", after: str = "") -> Command:
        return [sys.executable, self.file(page, *indexes, before=before, after=after)]


class RustPrograms(Programs):
    """Linking takes longer than compiling, so they share one binary. Its argument selects a program."""

    def __init__(self, manual: Path, folder: Path, cargo_messages: Path) -> None:
        super().__init__(manual, "rust", folder)
        self.binary = folder / "programs"
        blocks = [block for page in self.pages.values() for block in page if not block.has_changed]
        modules = ""
        arms = ""
        for block in blocks:
            (folder / f"{block.name}.rs").write_text(source([block]))
            run = "pub fn run() { main().unwrap() }"
            modules += f'mod {block.name} {{ include!("{block.name}.rs"); {run} }}\n'
            arms += f'"{block}" => {block.name}::run(),\n'
        argument = "&*std::env::args().nth(1).unwrap()"
        main = folder / "programs.rs"
        main.write_text(f"{modules}fn main() {{ match {argument} {{\n{arms}_ => unreachable!() }} }}\n")
        rustc = ["rustc", "--edition=2024", "--cap-lints=allow", *library_flags(cargo_messages)]
        done = subprocess.run([*rustc, "-o", self.binary, main], capture_output=True, text=True)
        if done.returncode != 0:
            pytest.fail(f"programs of the released manual do not compile:\n{done.stderr}", pytrace=False)

    def command(self, page: str, index: int) -> Command:
        [block] = self.select(page, index)
        return [self.binary, str(block)]


def library_flags(cargo_messages: Path) -> list[str]:
    """Makes rustc use the libraries of a test build, because Cargo would take minutes to build its own."""
    messages = [json.loads(line) for line in cargo_messages.read_text().splitlines()]
    units = [it for it in messages if it["reason"] == "compiler-artifact" and it["target"]["name"] in CRATES]
    # A build script may have its own copy of a crate, with fewer features or less optimization.
    units.sort(key=lambda unit: (unit["profile"]["opt_level"], len(unit["features"])))
    libraries = {}
    for unit in units:
        for file in map(Path, unit["filenames"]):
            if file.suffix == ".rlib":
                libraries[unit["target"]["name"]] = file
    externs = [f"--extern={name}={file}" for name, file in libraries.items()]
    return [f"-Ldependency={libraries['tokio'].parent}", *externs]
