"""The release script, the Dockerfile, the sample configuration and the systemd unit."""

import os
import re
import shutil
import signal
import subprocess
import tarfile
from pathlib import Path

import pytest
from machines import CHECKOUT, DEADLINE, DEPLOY, ZMESH, Image, blocks, run

(VERSION,) = re.findall(r'^version = "(.*)"', (CHECKOUT / "Cargo.toml").read_text(), re.M)
(BUILD,) = (line[2:] for line in blocks("install.md", "console") if line.startswith("$ cargo build"))
UNIT = (DEPLOY / "zmesh.service").read_text()


def test_release_builds_a_reproducible_archive_for_another_target(tmp_path: Path) -> None:
    """.ci/steps/packages tests the two targets that have all packages."""
    target = "x86_64-unknown-linux-musl"
    fakes = {
        # The binary records how it was built.
        "cargo": f'''[ "$1" = build ] || exec {shutil.which("cargo")} "${{@/%linux-musl/linux-gnu}}"
            echo cargo "$@" | install -D /dev/stdin "$CARGO_TARGET_DIR/{target}/dist/zmesh"''',
        "rustc": f'exec {shutil.which("rustc")} "${{@/%linux-musl/linux-gnu}}"',
    }
    for name, script in fakes.items():
        (tmp_path / name).write_text(f"#!/bin/bash\n{script}\n")
        (tmp_path / name).chmod(0o755)
    environment = {**os.environ, "PATH": f"{tmp_path}:{os.environ['PATH']}", "CARGO_TARGET_DIR": "built"}
    sums = run(DEPLOY / "release", target, cwd=tmp_path, env=environment)
    archives = tmp_path / "built/archives"
    assert run("sha256sum", "--check", "SHA256SUMS", cwd=archives).count("OK") == 1
    with tarfile.open(archives / f"zmesh-{VERSION}-{target}.tar.gz") as archive:
        binary = archive.extractfile(f"zmesh-{VERSION}-{target}/zmesh")
        assert binary and binary.read().decode() == f"{BUILD} --locked --target {target}\n"
    assert run(DEPLOY / "release", "--out", "a b", target, cwd=tmp_path, env=environment, umask=0o077) == sums


def test_release_names_every_missing_tool_before_it_builds(tmp_path: Path) -> None:
    (tmp_path / "python3").symlink_to("/bin/false")
    environment = {**os.environ, "PATH": f"{tmp_path}:{os.environ['PATH']}"}
    command: list[str | Path] = [DEPLOY / "release", "--out", tmp_path / "out"]
    done = subprocess.run(command, env=environment, capture_output=True, text=True)
    assert done.returncode == 1 and not (tmp_path / "out").exists()
    for tool in "wheel", "ziglang":
        assert f"{tool}: pip install --requirement deploy/packages/requirements.txt" in done.stderr


@pytest.mark.parametrize(
    "arguments",
    [
        ["--binary"],
        ["--binary", "missing"],
        ["--binary", ZMESH, "a", "b"],
        ["--only", "rpm"],
        ["--only", "deb", "aarch64-apple-darwin"],
        ["--profile"],
    ],
)
def test_release_writes_nothing_after_a_usage_error(tmp_path: Path, arguments: list[str]) -> None:
    done = subprocess.run([DEPLOY / "release", "--out", "out", *arguments], cwd=tmp_path, capture_output=True)
    assert done.returncode != 0 and done.stderr and not list(tmp_path.iterdir())


def test_image_is_the_manuals_build_under_the_name_that_the_deployments_use() -> None:
    assert f"RUN {BUILD} --locked\n" in (CHECKOUT / "Dockerfile").read_text()
    assert Image.read().user != 0
    assert f"--tag zmesh:{VERSION} " in blocks("install.md", "shell", "Containers")[0]
    for file in "compose.yaml", "kubernetes.yaml":
        assert re.findall(r"^ +image: (.*)", (DEPLOY / file).read_text(), re.M) == [f"zmesh:{VERSION}"]


def test_image_base_has_every_library_of_the_binary() -> None:
    base = {"ld-linux", "libc", "libgcc_s", "libm", "libstdc++"}
    needed = re.findall(r"NEEDED.*\[(ld-linux|[^.]+)", run("readelf", "--dynamic", ZMESH))
    assert needed and set(needed) <= base


def test_build_context_has_all_sources() -> None:
    sources = [".cargo", "Cargo.*", "benches", "build.rs", "crates", "docs", "python", "src"]
    ignored = ["ls-files", "--cached", "--ignored", "--exclude-from=.dockerignore"]
    assert not run("git", *ignored, *sources, cwd=CHECKOUT)


def test_sample_configuration_is_valid_with_and_without_its_options(tmp_path: Path) -> None:
    sample = (DEPLOY / "zmesh.toml").read_text()
    for text in sample, re.sub(r"^#(?=\w+ = )", "", sample, flags=re.M):
        (tmp_path / "zmesh.toml").write_text(text)
        run(ZMESH, "config", "check", "--config", "zmesh.toml", "--id", "a", "--data-dir", "a", cwd=tmp_path)


def test_unit_passes_systemd_analyze(tmp_path: Path) -> None:
    unit = tmp_path / "zmesh.service"
    unit.write_text(UNIT.replace("/usr/local/bin/zmesh", str(ZMESH)))
    done = subprocess.run(["systemd-analyze", "verify", unit], capture_output=True, text=True)
    assert done.returncode == 0 and "zmesh" not in done.stdout + done.stderr, done


def test_unit_gives_up_only_on_corrupt_data() -> None:
    settings = dict(re.findall(r"^(\w+)=(.*)", UNIT, re.M))
    assert (settings["StartLimitIntervalSec"], settings["RestartPreventExitStatus"]) == ("0", "5")


def system_calls(group: str) -> set[str]:
    """Expands a group of systemd's system call filter."""
    listed = re.findall(r"^ +([@\w-]+)$", run("systemd-analyze", "syscall-filter", group), re.M)
    return {call for name in listed for call in (system_calls(name) if name[0] == "@" else {name})}


@pytest.mark.parametrize("transport", ["native", "libzmq"])
def test_unit_allows_what_a_member_does(tmp_path: Path, transport: str) -> None:
    token = run(ZMESH, "init", "--id", "a", cwd=tmp_path).strip()
    serve = [str(ZMESH), "serve", "--config", str(DEPLOY / "zmesh.toml"), "--transport", transport]
    serve += ["--data-dir", "zmesh-data", "--backup-target", "backups", "--redis", "127.0.0.1:6379"]
    trace = ["strace", "--follow-forks", "--output=trace"]
    with subprocess.Popen([*trace, *serve], cwd=tmp_path, stdout=subprocess.PIPE, text=True) as tracer:
        assert tracer.stdout and tracer.stdout.readline().startswith("ready")
        try:
            for command in ["kv", "set", "k", "v"], ["backup", "now"], ["token", "revoke", token], ["status"]:
                run(ZMESH, *command, "--timeout=60s", cwd=tmp_path)
        finally:
            os.kill(int(run("pgrep", "--parent", str(tracer.pid))), signal.SIGTERM)
        assert tracer.wait(DEADLINE) == 0
    traced = (tmp_path / "trace").read_text()
    settings = dict(re.findall(r"^(\w+)=(.*)", UNIT, re.M))
    calls = set(re.findall(r"^\d+ +(\w+)\(", traced, re.M))
    assert "fdatasync" in calls and calls <= system_calls(settings["SystemCallFilter"])
    families = set(re.findall(r"socket\((AF_\w+)", traced))
    assert families and families <= set(settings["RestrictAddressFamilies"].split())
    assert "PROT_WRITE|PROT_EXEC" not in traced
