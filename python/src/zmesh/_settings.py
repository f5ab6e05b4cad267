"""The settings with which a node starts, and its allow-list, which may change afterwards."""

from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Literal, Union

from . import _native
from ._development import DevelopmentCluster, warn_if_bypassed
from ._runtime import start_thread
from ._time import Duration

Allow = Union[Mapping[str, str], str, "os.PathLike[str]"]
Preset = Literal["low-latency", "balanced", "efficient"]

DEFAULT_ADDRESSES = ("tcp://127.0.0.1:7700", "tcp://127.0.0.1:7701", "tcp://127.0.0.1:7702")
_CHECK_INTERVAL = 0.1
_EXPIRY_INTERVAL = 1.0
"""How often an unchanged list is applied again, since its keys may expire."""


@dataclass(frozen=True)
class Settings:
    """What the extension module needs to start a node. `Node` documents the arguments among the fields."""

    name: str | None
    connect: list[str]
    listen: bool | None
    bind: str | None
    advertise: str | None
    uplinks: list[str]
    labels: Mapping[str, str]
    cluster: str | None
    secret: bytes | None = field(repr=False)
    join_token: str | None = field(repr=False)
    allow: Allow | None
    insecure: bool | None
    timeout: Duration | None
    copies: int | None
    preset: Preset | None
    ping_interval: Duration | None
    ghost_timeout: Duration | None
    serve_after_fork: bool | None
    join_token_file: str | os.PathLike[str] | None = field(repr=False)
    service: str = "py"
    """The beginning of a generated name."""
    variables: Mapping[str, str] = field(default_factory=dict, repr=False)
    """The environment variables for the library to read."""
    missing_cluster: str | None = None
    """The value of ``ZMESH_CLUSTER_DIR``, if the default addresses are used because it has no cluster."""

    @property
    def listens_on(self) -> str | None:
        """The address to bind."""
        return self.bind or self.variables.get("ZMESH_BIND")

    @property
    def has_uplinks(self) -> bool:
        """Whether the node links its site to a hub."""
        return bool(self.uplinks) or self._has("UPLINKS")

    @property
    def dials(self) -> bool:
        """Whether the node has an address to dial."""
        has_variable = self._has("CONNECT PEERS JOIN_TOKEN JOIN_TOKEN_FILE")
        return bool(self.connect or self.join_token) or self.has_uplinks or has_variable

    def with_environment(self) -> Settings:
        """Adds the variables that no argument replaces or contradicts, and then the defaults."""
        is_clear_text = self.insecure or any("#" not in it for it in self.connect + self.uplinks)
        has_token = self.join_token is not None or self.join_token_file is not None
        is_replaced = {
            "ADVERTISE": self.advertise,
            "ALLOW_LIST": self.allow is not None,
            "ALLOW_LIST KEY_FILE": self.secret or (is_clear_text and not has_token),
            "BIND": self.bind,
            "CLUSTER": self.cluster or has_token,
            "CONNECT PEERS": self.connect or has_token,
            "INSECURE": self.insecure is not None or self.secret or has_token,
            "JOIN_TOKEN JOIN_TOKEN_FILE": is_clear_text or has_token,
            "PING_INTERVAL HEALTH_CHECK_INTERVAL GHOST_TIMEOUT": self.preset,
            "UPLINKS": self.uplinks,
        }
        found = {
            name: it.strip() for name, it in os.environ.items() if name.startswith("ZMESH_") and it.strip()
        }
        if self.listen is not None:
            found["ZMESH_LISTEN"] = str(bool(self.listen)).lower()
        if self.preset is not None:
            found["ZMESH_PRESET"] = self.preset
        if "ZMESH_PRESET" not in found:
            found.setdefault("ZMESH_PING_INTERVAL", "1s")
        replaced = " ".join(names for names, it in is_replaced.items() if it)
        variables = _without(found, replaced)
        if self.join_token_file is not None:
            variables["ZMESH_JOIN_TOKEN_FILE"] = os.path.abspath(self.join_token_file)
        settings = replace(self, variables=variables)
        if settings._has("JOIN_TOKEN JOIN_TOKEN_FILE"):
            settings = replace(settings, cluster=None)  # A token is valid only for the cluster that it names.
        else:
            warn_if_bypassed(settings.variables.get("ZMESH_CONNECT", ""))
        return settings if settings.dials or settings.listens_on else settings._with_default_addresses()

    def _with_default_addresses(self) -> Settings:
        local = DevelopmentCluster.find()
        if local and (self.cluster or self.variables.get("ZMESH_CLUSTER")) in (None, local.name):
            return replace(self, connect=local.addresses(), cluster=local.name)
        missing = None if local else os.environ.get("ZMESH_CLUSTER_DIR")
        return replace(self, connect=[*DEFAULT_ADDRESSES], missing_cluster=missing)

    def for_child(self, parent: str, address: str | None) -> Settings:
        """Returns the settings for a forked child of the node ``parent``, which listens on ``address``."""
        is_advertised = self.advertise or self._has("ADVERTISE")
        has_own_port = (self.listens_on or "").endswith(":0") and not is_advertised
        # A node does not dial its own key.
        connect = [*self.connect, address] if address and "#" not in address else self.connect
        variables = _without(self.variables, "ID" if has_own_port else "ID BIND ADVERTISE")
        child = replace(self, name=None, service=parent, connect=connect, variables=variables)
        child = replace(child, missing_cluster=None)  # The parent has checked.
        return child if has_own_port else replace(child, bind=None, advertise=None)

    def with_labels(self, labels: Mapping[str, str]) -> Settings:
        """Returns the settings of a node that has only these labels."""
        return replace(self, labels={**labels}, variables=_without(self.variables, "LABELS"))

    def allow_list(self) -> AllowList | None:
        """Reads the allow-list argument of a node that listens."""
        listens = self.variables.get("ZMESH_LISTEN", "0").lower() not in ("0", "false", "no", "off")
        if self.allow is None or not (listens or self.listens_on):
            return None
        listed = ",".join(self.variables.get(name, "") for name in ("ZMESH_CONNECT", "ZMESH_PEERS"))
        return AllowList(self.allow, [*self.connect, *listed.replace(",", " ").split()])

    def _has(self, names: str) -> bool:
        return any(f"ZMESH_{name}" in self.variables for name in names.split())


def _without(variables: Mapping[str, str], names: str) -> dict[str, str]:
    return {name: it for name, it in variables.items() if name.removeprefix("ZMESH_") not in names.split()}


class AllowList:
    """Follows a mapping that the program may modify, or a file in the format of `zmesh key allow`."""

    def __init__(self, source: Allow, dialed: list[str]) -> None:
        self._source = source if isinstance(source, Mapping) else Path(source)
        self._dialed = {address.partition("#")[2].lower() for address in dialed}
        self._lock, self._is_closed = threading.Lock(), threading.Event()
        self._seen, self._applied_at = self._read(), time.monotonic()

    def text(self) -> str:
        """Returns the list in the format of the file. Only peers are dialed, so dialed keys are peers."""
        if isinstance(self._seen, str):
            return self._seen
        lines = []
        for name, given in self._seen.items():
            key = str(given)  # A value of another type is an invalid entry.
            role = "" if " " in key else "peer " if key.lower() in self._dialed else "client "
            lines.append(f"{name} {role}{key}\n")
        return "".join(lines)

    def follow(self, node: _native.Node) -> None:
        """Applies changes to the node, until `close`."""

        def check() -> None:
            while not self._is_closed.wait(_CHECK_INTERVAL):
                self._apply(node)

        start_thread("allow-list", check)

    def admits(self, node: _native.Node, sender: str) -> bool:
        """Whether a sender may still be served: a change of the mapping takes effect immediately."""
        if isinstance(self._source, Path) or self._source == self._seen:
            return True
        self._apply(node)
        return node.peer(sender) is not None

    def close(self) -> None:
        """Stops following changes."""
        self._is_closed.set()

    def _read(self) -> str | dict[str, str]:
        return self._source.read_text("utf-8") if isinstance(self._source, Path) else dict(self._source)

    def _apply(self, node: _native.Node) -> None:
        with self._lock:
            try:
                current = self._read()
            except (OSError, RuntimeError, UnicodeError):  # It is being changed: the last list stays.
                current = self._seen
            has_changed, self._seen = current != self._seen, current
            if has_changed or time.monotonic() - self._applied_at >= _EXPIRY_INTERVAL:
                self._applied_at = time.monotonic()
                try:
                    node.allow(self.text())
                except ValueError as error:  # The valid entries were applied.
                    if has_changed:
                        logging.getLogger("zmesh").error("invalid entry in the allow-list: %s", error)
