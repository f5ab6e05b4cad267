"""Key pairs for encrypted links (CURVE), in the file format of `zmesh key new`."""

from __future__ import annotations

import os
from dataclasses import dataclass, field
from pathlib import Path

from . import _native


@dataclass(frozen=True)
class Keys:
    """A key pair. Other nodes allow the public key; the secret key never leaves the program.

    >>> import zmesh
    >>> keys = zmesh.Keys.new()
    >>> len(keys.public), keys
    (32, Keys(public=...))
    """

    public: bytes
    secret: bytes = field(repr=False)

    def __repr__(self) -> str:
        return f"Keys(public={self.public.hex()})"

    @classmethod
    def new(cls) -> Keys:
        """Generates a key pair."""
        secret = os.urandom(32)
        return cls(_native.public_key(secret), secret)

    @classmethod
    def load(cls, path: str | os.PathLike[str]) -> Keys:
        """Reads a key file written by `zmesh key new FILE` or :meth:`save`."""
        lines = Path(path).read_text("utf-8-sig").split("\n")
        found = dict(line.split()[:2] for line in lines if len(line.split()) >= 2)
        try:
            keys = cls(bytes.fromhex(found["public"]), bytes.fromhex(found["secret"]))
        except (KeyError, ValueError):
            keys = cls(b"", b"")
        if len(keys.public) != 32 or len(keys.secret) != 32:
            raise ValueError(
                f"{path} needs a `public` line and a `secret` line with 64 hexadecimal digits each"
            )
        return keys

    def save(self, path: str | os.PathLike[str]) -> None:
        """Writes a key file that only its owner can read. Never overwrites an existing file."""
        handle = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        with os.fdopen(handle, "w", encoding="ascii") as file:
            file.write(f"public {self.public.hex()}\nsecret {self.secret.hex()}\n")
