"""Types of the extension module, whose source is in `rust/`."""

from typing import Generic, TypeVar, final

_T_co = TypeVar("_T_co", covariant=True)

# The bridge

@final
class Operation(Generic[_T_co]):
    def wait(self) -> _T_co: ...
    def poll(self, wakeups: Wakeups, token: int) -> _T_co | Wakeups: ...
    def cancel(self) -> None: ...

@final
class Wakeups:
    def fileno(self) -> int: ...
    def take(self) -> list[int]: ...
    def wake(self, token: int) -> None: ...

def forked() -> None: ...

# Nodes

@final
class Node:
    def __new__(cls, name: str, connect: list[str], mesh: str, timeout: float) -> Node: ...
    def stop(self) -> Operation[None]: ...

# End of nodes
