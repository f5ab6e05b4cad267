"""The settings with which a node starts, and its allow-list, which may change afterwards."""

from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Union

from . import _native

Allow = Union[Mapping[str, str], str, "os.PathLike[str]"]

_CHECK_INTERVAL = 0.1
_EXPIRY_INTERVAL = 1.0
"""How often an unchanged list is applied again, since its keys may expire."""


@dataclass(frozen=True)
class Settings:
    """What the extension module needs to start a node. `Node` documents the fields."""

    name: str
    connect: list[str]
    bind: str | None
    advertise: str | None
    uplinks: list[str]
    labels: Mapping[str, str]
    mesh: str
    secret: bytes | None = field(repr=False)
    join_token: str | None = field(repr=False)
    allow: str | None
    insecure: bool
    timeout: float
    ping_interval: float
    silence: float


def token_from_environment() -> str | None:
    """Returns the join token in ``ZMESH_JOIN_TOKEN``, or in the file ``ZMESH_JOIN_TOKEN_FILE``."""
    token, file = (os.environ.get(name, "").strip() for name in ("ZMESH_JOIN_TOKEN", "ZMESH_JOIN_TOKEN_FILE"))
    if token or not file:
        return token or None
    if "zmj_" in file:  # An error about the file would show the token.
        raise ValueError("ZMESH_JOIN_TOKEN_FILE must be the name of a file, but is a join token")
    return Path(file).read_text("utf-8-sig")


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

        threading.Thread(target=check, name="zmesh allow-list", daemon=True).start()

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
