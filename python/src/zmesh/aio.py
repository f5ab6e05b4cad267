"""The asyncio API of zmesh.

It has the same names as `zmesh`, with coroutines instead of blocking functions:

>>> async with zmesh.aio.Node(connect="tcp://127.0.0.1:7700") as node:
...     total = await node.request("adder", "math.sum", [1, 2, 3])
"""

from ._calls import Replies
from ._documents import Document, DocumentChanges, Documents
from ._group import Consumer, Delivery
from ._jobs import Job
from ._locks import Lease, Lock
from ._log import Log, Tail
from ._node import Node
from ._outbox import Outbox
from ._queue import Queue
from ._store import Kv, Watch
from ._subscription import Subscription
from ._worker import Worker

__all__ = [
    "Consumer",
    "Delivery",
    "Document",
    "DocumentChanges",
    "Documents",
    "Job",
    "Kv",
    "Lease",
    "Lock",
    "Log",
    "Node",
    "Outbox",
    "Queue",
    "Replies",
    "Subscription",
    "Tail",
    "Watch",
    "Worker",
]
