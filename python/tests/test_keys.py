"""Encrypted links: authentication in both directions."""

from __future__ import annotations

import subprocess
import time
from pathlib import Path

import pytest
from conftest import BINARY

import zmesh


def test_key_files_are_compatible_with_the_binary(tmp_path: Path) -> None:
    """The client and the binary read each other's key files, which only the owner can read."""
    public = subprocess.run(
        [BINARY, "key", "new", str(tmp_path / "a")], capture_output=True, text=True, check=True
    )
    assert zmesh.Keys.load(tmp_path / "a").public.hex() == public.stdout.strip()
    keys = zmesh.Keys.new()
    keys.save(tmp_path / "b")
    shown = subprocess.run(
        [BINARY, "key", "show", str(tmp_path / "b")], capture_output=True, text=True, check=True
    )
    assert shown.stdout.strip() == keys.public.hex() and keys.secret.hex() not in repr(keys)
    assert (tmp_path / "b").stat().st_mode & 0o777 == 0o600
    with pytest.raises(FileExistsError):
        keys.save(tmp_path / "b")
    (tmp_path / "c").write_text("public 12\n")
    with pytest.raises(ValueError, match="secret"):
        zmesh.Keys.load(tmp_path / "c")


def test_listener_accepts_only_allowed_keys(tmp_path: Path) -> None:
    """An unknown key is refused with a reason, the binary connects, and revocation is immediate."""
    own, friend, unknown = zmesh.Keys.new(), zmesh.Keys.new(), zmesh.Keys.new()
    friend.save(tmp_path / "friend.key")
    allow = {"friend": friend.public.hex()}
    with zmesh.Node("adder", bind="tcp://127.0.0.1:0", keys=own, allow=allow) as adder:
        adder.on_request("math.sum")(lambda sender, numbers: sum(numbers))
        address = adder.address
        assert address.endswith(f"#{own.public.hex()}")

        with zmesh.Node("friend", connect=address, keys=friend) as node:
            assert node.request("adder", "math.sum", [1, 2]) == 3
            command = [BINARY, "request", "--connect", address, "--key-file", str(tmp_path / "friend.key")]
            done = subprocess.run([*command, "math.sum", "[3,4]"], capture_output=True, text=True, timeout=30)
            assert done.stdout.strip() == "7", done.stderr

            for name, keys in (("friend", unknown), ("anybody", unknown)):
                other = zmesh.Node(name, connect=address, keys=keys)
                with other, pytest.raises(zmesh.Unreachable, match="not allowed"):
                    other.wait_for("adder", timeout=1)

            del allow["friend"]
            with pytest.raises(zmesh.Error):
                node.request("adder", "math.sum", [1, 2], timeout=0.5)


def test_member_with_keys_is_reached_with_an_allowed_one(tmp_path: Path) -> None:
    """Uses the setup from docs/operating/secure.md."""
    server, client = zmesh.Keys.new(), zmesh.Keys.new()
    server.save(tmp_path / "node.key")
    (tmp_path / "node.allow").write_text(f"app admin {client.public.hex()}\n")
    words = [
        "serve",
        "--id",
        "n1",
        "--data-dir",
        str(tmp_path / "data"),
        "--members",
        "n1",
        "--exit-with-parent",
    ]
    words += ["--bind", "tcp://127.0.0.1:0", "--key-file", str(tmp_path / "node.key")]
    process = subprocess.Popen([BINARY, *words], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    try:
        assert process.stdout
        ready = next(line for line in process.stdout if line.startswith("ready"))
        address = ready.split("address=")[1].strip()
        with zmesh.Node("app", connect=address, keys=client) as node:
            node.kv.set("colour", "green", timeout=20)
            assert node.kv.get("colour") == b"green"
        with pytest.raises(zmesh.Error, match="needs `keys`"):
            zmesh.Node(connect=address)
        wrong = address.split("#")[0] + "#" + client.public.hex()
        with zmesh.Node("app", connect=wrong, keys=client) as node, pytest.raises(zmesh.Unreachable):
            node.wait_for("n1", timeout=1)
    finally:
        process.terminate()
        process.wait(10)


def test_clear_text_beyond_this_machine_is_refused() -> None:
    """The node is refused before it opens a socket."""
    with pytest.raises(zmesh.Error, match="insecure=True"):
        zmesh.Node(bind="tcp://0.0.0.0:0", advertise="tcp://127.0.0.1:1")


def test_allow_list_may_be_a_file_that_changes(tmp_path: Path) -> None:
    own, friend, path = zmesh.Keys.new(), zmesh.Keys.new(), tmp_path / "node.allow"
    path.write_text(f"friend client {friend.public.hex()}\n")
    with zmesh.Node("shop", bind="tcp://127.0.0.1:0", keys=own, allow=path) as shop:
        events = shop.events(timeout=30)
        with zmesh.Node("friend", connect=shop.address, keys=friend):
            assert next(events) == zmesh.Event("joined", "friend", "")
            path.write_text("")
            assert next(it for it in events if it.kind == "left").node == "friend"


def test_key_expires_while_the_node_runs() -> None:
    own, friend = zmesh.Keys.new(), zmesh.Keys.new()
    allow = {"friend": friend.public.hex()}
    with zmesh.Node("shop", bind="tcp://127.0.0.1:0", keys=own, allow=allow) as shop:
        with zmesh.Node("friend", connect=shop.address, keys=friend):
            shop.wait_for("friend", timeout=30)
            events, until = shop.events(timeout=30), time.gmtime(time.time() + 1.5)
            allow["friend"] = f"client {friend.public.hex()} {time.strftime('%Y-%m-%dT%H:%M:%SZ', until)}"
            assert next(it for it in events if it.kind == "left").node == "friend"
        assert shop.peers() == []


def test_join_token_in_the_environment_is_enough(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The node generates its key and finds the cluster. An error does not quote the token."""
    init = [BINARY, "init", "--serve", "--exit-with-parent", "--id", "a", "--bind", "tcp://127.0.0.1:0"]
    pipe = subprocess.PIPE
    with subprocess.Popen(init, cwd=tmp_path, stdin=pipe, stdout=pipe, text=True) as member:
        assert member.stdout
        assert any(line.startswith("ready") for line in member.stdout)
        create = [BINARY, "token", "create", "--name=shop", "--grant=write colour", "--timeout=30s"]
        token = subprocess.check_output(create, cwd=tmp_path, text=True).strip()
        monkeypatch.setenv("ZMESH_JOIN_TOKEN", token)
        with zmesh.Node(timeout=30) as node:
            node.kv.set("colour", b"green")
        with pytest.raises(ValueError, match="mistyped") as error:
            zmesh.Node(join_token=token[:-2])
        assert token[4:40] not in str(error.value)
