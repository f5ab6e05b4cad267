"""What the packages contain, what the checkers of their formats say, and what the script refuses."""

import hashlib
import os
import re
import shutil
from pathlib import Path

import pytest
from roots import AARCH64, CHECKOUT, PACKAGES, VERSION, X86_64, Platform, run

RELEASE = CHECKOUT / "deploy/release"
# An entry of the notices, and words of the text that it must refer to.
IN_BOTH = {"libunwind": "LLVM Exceptions", "tokio": "Tokio Contributors", "curve25519-dalek": "isis agora"}
IN_BINARY = {
    "Lua 5.1": "PUC-Rio",
    "jemalloc": "Jason Evans",
    "libc++": "LLVM Exceptions",
    "libsodium": "ISC License",
    "libzmq": "Mozilla Public License Version 2.0",
    "object_store": "The Apache Software Foundation",
    "ring": "Brian Smith",
    "webpki-roots": "Community Data License Agreement",
}


def unpack(file: Path, directory: Path) -> dict[str, Path]:
    """Returns the files of a package by their names."""
    if file.suffix == ".deb":
        run("dpkg-deb", "--extract", file, directory)
    else:
        shutil.unpack_archive(file, directory, "zip" if file.suffix == ".whl" else "gztar")
    return {path.name: path for path in directory.rglob("*") if path.is_file()}


def digest(file: Path) -> str:
    return hashlib.sha256(file.read_bytes()).hexdigest()


def notices(file: Path, name: str) -> str:
    """Returns the texts that the entry with this name refers to."""
    entries, *texts = re.split(r"(?m)^=+ \[\d+\] =+$", file.read_text())
    numbers = " ".join(re.findall(rf"(?m)^{re.escape(name)} .*: \[(.*)\]$", entries))
    return "".join(texts[int(number) - 1] for number in re.findall(r"\d+", numbers))


def test_checksums_cover_every_file() -> None:
    files = [*X86_64.files.values(), *AARCH64.files.values(), PACKAGES / f"zmesh-{VERSION}.tgz"]
    printed = run("sha256sum", "--check", "SHA256SUMS", cwd=PACKAGES)
    assert sorted(printed.splitlines()) == sorted(f"{file.name}: OK" for file in files)


@pytest.mark.parametrize("kind", ["archive", "deb", "npm", "server-wheel"])
def test_package_has_the_binary_and_its_notices(
    platform: Platform, binary: Path, kind: str, tmp_path: Path
) -> None:
    files = unpack(platform.files[kind], tmp_path)
    assert digest(binary) in {digest(file) for file in tmp_path.rglob("zmesh") if file.is_file()}
    assert "The zmesh authors" in files["copyright" if kind == "deb" else "LICENSE-MIT"].read_text()
    assert "The Rust Project Developers" in files["THIRD-PARTY-RUST.html"].read_text()
    file = files["THIRD-PARTY-NOTICES.txt"]
    for name, words in {**IN_BOTH, **IN_BINARY}.items():
        assert words in notices(file, name), name
    assert "https://github.com/zeromq/libzmq/releases/tag/v4." in file.read_text()
    assert not any(notices(file, name) for name in ("cc", "luajit-src", "proptest", "pyo3", "syn"))


def test_python_wheel_has_the_notices_of_its_own_contents(platform: Platform, tmp_path: Path) -> None:
    files = unpack(platform.files["wheel"], tmp_path)
    file = files["THIRD-PARTY-NOTICES.txt"]
    for name, words in {**IN_BOTH, "pyo3": "PyO3 Project"}.items():
        assert words in notices(file, name), name
    assert not any(notices(file, name) for name in ("jemalloc", "libc++", "libzmq"))
    assert f"License-File: {file.name}\n" in files["METADATA"].read_text()


@pytest.mark.parametrize("kind", ["server-wheel", "wheel"])
def test_package_has_no_path_of_the_build_machine(platform: Platform, kind: str, tmp_path: Path) -> None:
    paths = [CHECKOUT, os.environ["CARGO_TARGET_DIR"], os.environ.get("CARGO_HOME", Path.home() / ".cargo")]
    paths += [run("rustc", "--print", "sysroot").strip(), "site-packages/ziglang"]
    for name, file in unpack(platform.files[kind], tmp_path).items():
        content = file.read_bytes()
        assert not [path for path in paths if f"{path}/".encode() in content], name


def test_lintian_accepts_the_debian_package(platform: Platform) -> None:
    run("lintian", "--allow-root", "--fail-on", "error,warning", platform.files["deb"])


@pytest.mark.parametrize("kind", ["server-wheel", "wheel"])
def test_auditwheel_accepts_the_tag(platform: Platform, kind: str) -> None:
    printed = " ".join(run("auditwheel", "show", platform.files[kind]).split())
    tag = re.search(
        rf'consistent with the following platform tag: "manylinux_2_(\d+)_{platform.cpu}"', printed
    )
    assert tag and int(tag[1]) <= 28, printed


@pytest.mark.parametrize("platform", [X86_64], ids=["x86_64"], indirect=True)
def test_packing_again_gives_the_same_files(platform: Platform, binary: Path, tmp_path: Path) -> None:
    kinds = ["archive", "deb", "npm", "server-wheel"]
    out = tmp_path / "a b"
    out.mkdir()
    # The launcher lists the platforms that it finds.
    shutil.copy(AARCH64.files["npm"], out)
    environment = {**os.environ, "SOURCE_DATE_EPOCH": str(int(binary.stat().st_mtime)), "TZ": "Asia/Tokyo"}
    arguments = ["--only", ",".join(kinds), "--binary", str(binary), "--out", str(out), platform.target]
    run(RELEASE, *arguments, env=environment, umask=0o077)
    for file in *(platform.files[kind] for kind in kinds), PACKAGES / f"zmesh-{VERSION}.tgz":
        assert digest(out / file.name) == digest(file), file.name


@pytest.mark.parametrize(
    ("program", "target", "reason"),
    [
        ("/bin/true", AARCH64.target, "is not for aarch64"),
        ("/bin/bash", X86_64.target, "needs libraries besides glibc: libtinfo"),
        ("/bin/true", X86_64.target, "needs glibc 2.3"),
    ],
)
def test_release_refuses_a_binary_that_is_not_portable(
    program: str, target: str, reason: str, tmp_path: Path
) -> None:
    assert reason in run(RELEASE, "--only", "deb", "--binary", program, "--out", tmp_path, target, status=1)
    assert not list(tmp_path.iterdir())
