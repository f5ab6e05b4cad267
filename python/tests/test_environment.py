"""A node reads the variables that Rust reads, and its arguments win."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

import zmesh

ANY_PORT = "tcp://127.0.0.1:0"


@pytest.fixture
def shop() -> Iterator[zmesh.Node]:
    with zmesh.Node("shop", bind=ANY_PORT, cluster="east", timeout=30) as node:
        yield node


@pytest.mark.parametrize("addresses", ["CONNECT", "PEERS"])
def test_variables_configure_a_node(
    shop: zmesh.Node, monkeypatch: pytest.MonkeyPatch, addresses: str
) -> None:
    variables = {"ID": "web", "CLUSTER": "east", "BIND": ANY_PORT, "ZONE": "a", "LABELS": "role=web,tier=1"}
    for name, value in {**variables, addresses: f" {shop.address} ,", "REQUEST_TIMEOUT": "42s"}.items():
        monkeypatch.setenv(f"ZMESH_{name}", value)
    with zmesh.Node(labels={"tier": "2"}) as node:
        peer = shop.wait_for("web")
        assert (node.id, node.address, node._inner.timeout) == ("web", peer.address, 42)
        assert {"role": "web", "tier": "2", "zone": "a"}.items() <= peer.labels.items()


def test_arguments_replace_variables(shop: zmesh.Node, monkeypatch: pytest.MonkeyPatch) -> None:
    """None of these could be used. Clear text rules out the token and the key."""
    for name in ("ID", "CONNECT", "PEERS", "BIND", "CLUSTER", "JOIN_TOKEN", "KEY_FILE", "ALLOW_LIST"):
        monkeypatch.setenv(f"ZMESH_{name}", "not valid")
    with zmesh.Node("web", connect=shop.address, bind=ANY_PORT, cluster="east") as node:
        assert node.wait_for("shop", timeout=30).address == shop.address


@pytest.mark.parametrize("name", ["CONNECT", "PRESET", "GHOST_TIMEOUT", "KEY_FILE", "JOIN_TOKEN_FILE"])
def test_invalid_variable_is_named(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    monkeypatch.setenv(f"ZMESH_{name}", "not valid")
    with pytest.raises(ValueError, match=f"invalid ZMESH_{name}"):
        zmesh.Node(bind=ANY_PORT)


def test_key_file_gives_the_caller_its_identity(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    own, billing = zmesh.Keys.new(), zmesh.Keys.new()
    billing.save(tmp_path / "billing.key")
    with zmesh.Node("shop", bind=ANY_PORT, keys=own, allow={"billing": billing.public.hex()}) as shop:
        shop.serve("who")(lambda sender, value: sender.identity)
        monkeypatch.setenv("ZMESH_KEY_FILE", str(tmp_path / "billing.key"))
        monkeypatch.setenv("ZMESH_CONNECT", shop.address)
        with zmesh.Node("any-name", timeout=30) as node:
            assert node.call("who", into=zmesh.Identity) == zmesh.Identity("billing", "client")
        assert shop.call("who", timeout=30) is None
