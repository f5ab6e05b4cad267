"""Installs each package with the commands of the manual, and runs it."""

import json
import os
import re
import shutil
from pathlib import Path

import pytest
from roots import AARCH64, CHECKOUT, VERSION, X86_64, Root, manual

# In the summary of a demo that ran to its end.
DEMO = re.compile(r"writes lost +0$", re.M)

only_native = pytest.mark.parametrize("platform", [X86_64], ids=["x86_64"], indirect=True)

(PROGRAM,) = re.findall(r"```python\n(.*?)```", (CHECKOUT / "README.md").read_text(), re.S)


def test_binary_runs_the_demo_with_only_the_oldest_glibc(oldest_glibc: Root) -> None:
    assert DEMO.search(oldest_glibc.run("/zmesh", "demo"))


@pytest.mark.parametrize("platform", [AARCH64], ids=["aarch64-emulated"], indirect=True)
def test_binary_runs_the_demo_with_pages_of_64_kib(debian: Root) -> None:
    """Not with glibc 2.28: under QEMU 7.2 with these pages, even its own programs can crash."""
    debian.shell("tar xzf zmesh-*-aarch64-*.tar.gz --strip-components 1")
    environment = {**os.environ, "QEMU_PAGESIZE": "65536"}
    assert debian.run("python3", "-c", "import mmap; print(mmap.PAGESIZE)", env=environment) == "65536\n"
    assert DEMO.search(debian.run("/root/zmesh", "demo", env=environment))


def test_c_libraries_work_with_the_static_runtime(debian: Root, binary: Path) -> None:
    """The demo uses neither libzmq nor Lua, whose errors unwind through C and Rust."""
    shutil.copy(binary, debian.path / "usr/local/bin")
    printed = debian.shell(
        """coproc { exec zmesh serve --id a --data-dir a --transport libzmq --redis 127.0.0.1:6379; }
        read -r _ <&"${COPROC[0]}"
        zmesh kv set colour green --timeout 2m
        exec 3<>/dev/tcp/127.0.0.1/6379
        echo 'EVAL "return tostring(pcall(redis.call, [[NO]])) .. redis.call([[GET]], [[colour]])" 0' >&3
        read -r line <&3; echo "$line"; [[ $line = '$'* ]]; head -n 1 <&3"""
    )
    assert "falsegreen" in printed


def follow(root: Root, heading: str) -> None:
    """Runs the first block under a heading of the manual, which ends with the demo."""
    block = manual(heading)[0]
    if root.platform == X86_64:
        assert DEMO.search(root.shell(block))
    else:
        # The emulated demo is slow, and the tests above run it with the binary that every package has.
        printed = root.shell(block.replace("zmesh demo", "zmesh version"))
        assert re.search(rf"^zmesh +{VERSION}$", printed, re.M)


@pytest.mark.parametrize("heading", ["Archive", "Debian and Ubuntu", "npm"])
def test_manual_installs_the_package(debian: Root, heading: str) -> None:
    follow(debian, heading)


def test_manual_installs_the_wheels_and_a_program_uses_their_cluster(debian: Root) -> None:
    follow(debian, "Python")
    (debian.path / "root/program.py").write_text(PROGRAM)
    options = "" if debian.platform == X86_64 else "--nodes 1 --timeout 2m"
    script = f". .venv/bin/activate; zmesh cluster start {options}; python program.py; zmesh cluster stop"
    assert "receipt for 12" in debian.shell(script)
    metadata = debian.shell("cat .venv/lib/*/site-packages/zmesh-*.dist-info/METADATA")
    assert re.search(rf"Requires-Dist: zmesh-server ?== ?{VERSION} ?; extra == .server.", metadata)


@pytest.fixture
def project(debian: Root) -> Root:
    """Has the npm packages in /root/node_modules."""
    debian.shell(manual("npm")[0].splitlines()[0])
    return debian


@only_native
def test_npm_launcher_becomes_the_binary(project: Root) -> None:
    launcher = "node_modules/.bin/zmesh"
    assert "'no such'" in project.shell(f"{launcher} 'no such'", status=2)
    for signal, status in ("TERM", 0), ("INT", 0), ("KILL", 137):
        printed = project.shell(
            f"""set -m
            coproc {{ exec {launcher} serve --id a --data-dir {signal}; }}
            pid=$!; read -r line <&"${{COPROC[0]}}"; echo "$line"
            readlink /proc/$pid/exe; kill -{signal} $pid; wait $pid""",
            status=status,
        )
        assert re.search("^ready", printed, re.M) and "/zmesh-linux-x64/zmesh\n" in printed


@only_native
def test_npm_launcher_says_why_it_has_no_binary(project: Root) -> None:
    launcher = "node_modules/.bin/zmesh version"
    (project.path / "root/macos.js").write_text(
        'Object.defineProperty(process, "platform", {value: "darwin"})'
    )
    printed = project.shell(f"NODE_OPTIONS=--require=/root/macos.js {launcher}", status=1)
    assert printed.startswith("error: zmesh has no binary for darwin-x64")
    (project.path / "root/node_modules/zmesh-linux-x64/package.json").write_text('{"version": "0.1.0"}')
    assert project.shell(launcher, status=1).endswith("but found 0.1.0.\n")
    printed = project.shell(f"rm -r node_modules/zmesh-linux-x64; {launcher}", status=1)
    assert printed.startswith("error: the package zmesh-linux-x64 is not installed")


@only_native
def test_npm_project_never_needs_the_registry(project: Root) -> None:
    locked = json.loads((project.path / "root/package-lock.json").read_text())["packages"]
    names = ["zmesh", *locked["node_modules/zmesh"]["optionalDependencies"]]
    assert len(names) == 3
    assert all(locked[f"node_modules/{name}"]["resolved"].startswith("file:") for name in names)
    assert VERSION in project.shell("npm ci --offline >/dev/null; node_modules/.bin/zmesh version")
