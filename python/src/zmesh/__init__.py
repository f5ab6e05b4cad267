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
from ._group import Backoff, DeadLetter, GroupOptions
from ._mirrors import Mirror, Promotion
from ._outbox import Backlog, Feed, PendingRecord
from ._payload import Raw
from ._peers import Event, Peer
from ._records import QueueHolder, QueueStatus, Record, ScheduledRecord, Topic, TopicOptions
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
    Outbox,
    Replies,
    Store,
    Subscription,
    Watch,
    Worker,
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
    "Backlog",
    "Backoff",
    "Change",
    "Conflict",
    "DeadLetter",
    "DeadlineExceeded",
    "Delivery",
    "Document",
    "DocumentChange",
    "Documents",
    "Entry",
    "Error",
    "Event",
    "Feed",
    "Gone",
    "GroupOptions",
    "HandlerError",
    "Keys",
    "Lease",
    "Lock",
    "LockLost",
    "Log",
    "Member",
    "Mirror",
    "Node",
    "Outbox",
    "Outcome",
    "Peer",
    "PendingRecord",
    "Promotion",
    "Publication",
    "QueueHolder",
    "QueueStatus",
    "Raw",
    "Record",
    "Replies",
    "Revision",
    "ScheduledRecord",
    "Store",
    "Subscription",
    "Topic",
    "TopicOptions",
    "Unreachable",
    "View",
    "Watch",
    "Worker",
    "error_of",
    "txn",
]
