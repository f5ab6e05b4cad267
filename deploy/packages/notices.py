"""Writes the notices of the third-party software in a compiled file: notices.py CRATE TARGET FILE DIRECTORY.

Cargo knows which crates are linked, but not which C libraries they compile, so `native` lists those.
A crate or a library without a known licence is an error: no package may lack a notice.
"""

from __future__ import annotations

import importlib.util
import json
import re
import shutil
import subprocess
import sys
import tarfile
import textwrap
from dataclasses import dataclass
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
LICENCE_FILE = re.compile(r"(?i)(licen[cs]es?|copying|copyright|notice)([-._].*)?")
INTRODUCTION = """\
zmesh is licensed under MIT OR Apache-2.0. This package also contains the software below, and Rust's
standard library, whose notices are in THIRD-PARTY-RUST.html. The numbers refer to the texts after the list.
The source code of a crate is at https://crates.io/crates/NAME/VERSION.
"""


@dataclass
class Crate:
    """A package of Cargo's metadata."""

    name: str
    version: str
    licence: str
    authors: list[str]
    links: str | None
    directory: Path


@dataclass
class Component:
    """One entry of the notices."""

    title: str
    texts: list[str]
    note: str = ""


def output(*command: str) -> str:
    return subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.PIPE, encoding="utf-8").stdout


def read(file: Path) -> str:
    return file.read_text(encoding="utf-8", errors="replace")


def all_crates(target: str) -> dict[str, Crate]:
    """Returns the crates of the workspace's dependency graph, by `NAME vVERSION`."""
    command = ["cargo", "metadata", "--locked", "--all-features", "--format-version=1"]
    packages: list[dict[str, Any]] = json.loads(output(*command, "--filter-platform", target))["packages"]
    return {
        f"{p['name']} v{p['version']}": Crate(
            p["name"],
            p["version"],
            p["license"] or "",
            p["authors"],
            p["links"],
            Path(p["manifest_path"]).parent,
        )
        for p in packages
    }


def linked(package: str, target: str) -> list[str]:
    """Returns the third-party crates whose code is linked: neither macros nor tools of the build."""
    command = ["cargo", "tree", "--locked", "--edges=normal,no-proc-macro", "--prefix=none"]
    features = ["--features=dist"] if package == "zmesh" else []
    lines = output(*command, "--package", package, "--target", target, *features).splitlines()
    return sorted({" ".join(line.split()[:2]) for line in lines if not re.match("zmesh[ -]", line)})


def rust(crate: Crate) -> Component:
    """Includes the licence files of subdirectories, where crates keep code that they borrowed."""
    files = [
        file
        for file in sorted(crate.directory.rglob("*"))
        if any(map(LICENCE_FILE.fullmatch, file.relative_to(crate.directory).parts))
        and file.is_file()
        and file.suffix != ".rs"
    ]
    title = f"{crate.name} {crate.version} ({crate.licence})"
    if files:
        return Component(title, [read(file) for file in files])
    # The crate names a standard licence, but has no copy of it.
    note = f"By {', '.join(crate.authors) or 'the authors of ' + crate.name}."
    if re.fullmatch(r"(MIT( OR |/))?Apache-2\.0(( OR |/)MIT)?", crate.licence):
        return Component(title, [read(ROOT / "LICENSE-APACHE")], note)
    if crate.licence == "MIT":
        terms = read(ROOT / "LICENSE-MIT")
        return Component(title, [terms[terms.index("Permission is hereby granted") :]], note)
    sys.exit(f"error: {title} has no licence file")


def native(crate: Crate, crates: dict[str, Crate]) -> list[Component]:
    """Returns the C and C++ libraries that a crate compiles."""
    if crate.links == "jemalloc":
        return [Component("jemalloc (BSD-2-Clause)", [read(crate.directory / "jemalloc/COPYING")])]
    if crate.links == "lua":
        sources = [crate, *(other for other in crates.values() if other.name == "lua-src")]
        headers = (read(file) for source in sources for file in sorted(source.directory.rglob("lua.h")))
        for header in headers:
            if '"Lua 5.1"' in header:
                comment = header[header.rindex("* Copyright") : header.rindex("SOFTWARE.") + len("SOFTWARE.")]
                return [Component("Lua 5.1 (MIT)", [re.sub(r"(?m)^\* ?", "", comment)])]
    if crate.links == "sodium":
        with tarfile.open(crate.directory / "LATEST.tar.gz") as archive:
            if licence := archive.extractfile("libsodium-stable/LICENSE"):
                return [Component("libsodium (ISC)", [licence.read().decode()])]
    if crate.links == "zmesh_libzmq":
        (source,) = (
            other for other in crates.values() if other.name == "zeromq-src" and "+4.3.5" in other.version
        )
        release, vendor = source.version.split("+")[1], source.directory / "vendor"
        note = (
            "With the two corrections in crates/zmesh-libzmq/unity.sh. "
            "You may obtain its source code under the Mozilla Public License 2.0 from "
            f"https://github.com/zeromq/libzmq/releases/tag/v{release}. The exact files are the "
            f"directory vendor of https://crates.io/crates/zeromq-src/{source.version}."
        )
        return [
            Component(f"libzmq {release} (MPL-2.0)", [read(vendor / "LICENSE")], note),
            Component("SHA-1 of libzmq (BSD-3-Clause)", [read(vendor / "external/sha1/license.txt")]),
        ]
    # The licence files of ring cover its C code. Neither Python nor the stock libzmq is linked.
    if crate.links is None or crate.name in ("pyo3", "pyo3-ffi", "ring", "zmq-sys"):
        return []
    sys.exit(f"error: {crate.name} links {crate.links}, whose notice {Path(__file__).name} does not find")


def runtimes(*, has_cpp: bool) -> list[Component]:
    """Returns what Zig links statically in place of GCC's shared libraries."""
    module = importlib.util.find_spec("ziglang")
    if not module or not module.origin:
        sys.exit("error: ziglang is missing: pip install --requirement deploy/packages/requirements.txt")
    zig = Path(module.origin).parent
    names = {"libunwind": "libunwind", **({"libc++": "libcxx", "libc++abi": "libcxxabi"} if has_cpp else {})}
    return [
        Component("compiler-rt of Zig (MIT)", [read(zig / "LICENSE")]),
        *(
            Component(f"{name} (Apache-2.0 WITH LLVM-exception)", [read(zig / "lib" / path / "LICENSE.TXT")])
            for name, path in names.items()
        ),
    ]


def render(components: list[Component]) -> str:
    """Lists the components, and then each distinct text once."""
    numbers: dict[str, int] = {}
    entries, texts = [], []
    for component in components:
        references = set()
        for text in component.texts:
            words = " ".join(text.split())
            if words not in numbers:
                numbers[words] = len(numbers) + 1
                texts.append(f"\n{f' [{len(numbers)}] ':=^79}\n\n{text.rstrip()}\n")
            references.add(numbers[words])
        entries.append(f"{component.title}: {sorted(references)}\n")
        lines = textwrap.wrap(component.note, 96, break_long_words=False, break_on_hyphens=False)
        entries += (f"    {line}\n" for line in lines)
    return "".join([INTRODUCTION, "\n", *entries, *texts])


def main(package: str, target: str, file: str, directory: str) -> None:
    crates = all_crates(target)
    used = [crates[name] for name in linked(package, target)]
    components = [library for crate in used for library in native(crate, crates)]
    if target.endswith("-linux-gnu") and b"libgcc_s.so" not in Path(file).read_bytes():
        components += runtimes(has_cpp=any(crate.links == "zmq" for crate in used))
    components += map(rust, used)
    Path(directory, "THIRD-PARTY-NOTICES.txt").write_text(render(components), encoding="utf-8")
    sysroot = Path(output("rustc", "--print", "sysroot").strip())
    shutil.copyfile(
        sysroot / "share/doc/rust/COPYRIGHT-library.html", Path(directory, "THIRD-PARTY-RUST.html")
    )


if __name__ == "__main__":
    main(*sys.argv[1:])
