"""zmesh: brokerless messaging, a small key-value store, and a durable log.

>>> import zmesh
>>> with zmesh.Node(connect="tcp://127.0.0.1:7700") as node:
...     total = node.call("math.sum", [1, 2, 3])
...     node.store.set("total", str(total))

`zmesh.aio` provides the same API for asyncio.
"""

from . import txn
from ._documents import DocumentChange, View
from ._entries import Change, Entry, Outcome, Revision
from ._group import GroupOptions
from ._payload import Raw
from ._peers import Event, Peer
from ._records import Record, Topic, TopicOptions
from ._subscription import Publication
from ._sync import (
    Delivery,
    Document,
    Documents,
    Lease,
    Lock,
    Log,
    Member,
    Node,
    Replies,
    Store,
    Subscription,
    Watch,
)
from .errors import (
    Conflict,
    DeadlineExceeded,
    Error,
    Gone,
    HandlerError,
    LockLost,
    Unreachable,
    error_of,
)
from .keys import Keys

__all__ = [
    "Change",
    "Conflict",
    "DeadlineExceeded",
    "Delivery",
    "Document",
    "DocumentChange",
    "Documents",
    "Entry",
    "Error",
    "Event",
    "Gone",
    "GroupOptions",
    "HandlerError",
    "Keys",
    "Lease",
    "Lock",
    "LockLost",
    "Log",
    "Member",
    "Node",
    "Outcome",
    "Peer",
    "Publication",
    "Raw",
    "Record",
    "Replies",
    "Revision",
    "Store",
    "Subscription",
    "Topic",
    "TopicOptions",
    "Unreachable",
    "View",
    "Watch",
    "error_of",
    "txn",
]
