"""zmesh: brokerless messaging, a small key-value store, and a durable log.

>>> import zmesh
>>> with zmesh.Node(connect="tcp://127.0.0.1:7700") as node:
...     total = node.call("math.sum", [1, 2, 3])
...     node.kv.set("total", str(total))

`zmesh.aio` provides the same API for asyncio.
"""

from . import _native, txn
from ._documents import DocumentChange, View
from ._entries import Change, Entry, Outcome, Revision
from ._group import Backoff, DeadLetter, GroupOptions, GroupStatus
from ._hooks import on_worker_start, on_worker_stop
from ._interrupts import TimeLimitExceeded
from ._job_values import BatchProgress, DeadJob, JobStatus, PeriodicJob, encode_job
from ._lanes import Rate, handler
from ._mirrors import Mirror, Promotion
from ._outbox import Backlog, Feed, PendingRecord
from ._payload import Raw
from ._peers import Event, Filter, Identity, Peer
from ._records import QueueHolder, QueueStatus, Record, ScheduledRecord, Topic, TopicOptions
from ._subjects import SubjectOptions, SubjectStatus
from ._subscription import Loss, Publication
from ._sync import (
    Consumer,
    Delivery,
    Document,
    Documents,
    Job,
    Kv,
    Lease,
    Lock,
    Log,
    Node,
    Outbox,
    Queue,
    Replies,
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
)
from .keys import Keys

__version__ = _native.VERSION

__all__ = [
    "Backlog",
    "Backoff",
    "BatchProgress",
    "Change",
    "Conflict",
    "Consumer",
    "DeadJob",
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
    "Filter",
    "Gone",
    "GroupOptions",
    "GroupStatus",
    "HandlerError",
    "Identity",
    "Job",
    "JobStatus",
    "Keys",
    "Kv",
    "Lease",
    "Lock",
    "LockLost",
    "Log",
    "Loss",
    "Mirror",
    "Node",
    "Outbox",
    "Outcome",
    "Peer",
    "PendingRecord",
    "PeriodicJob",
    "Promotion",
    "Publication",
    "Queue",
    "QueueHolder",
    "QueueStatus",
    "Rate",
    "Raw",
    "Record",
    "Replies",
    "Revision",
    "ScheduledRecord",
    "SubjectOptions",
    "SubjectStatus",
    "Subscription",
    "TimeLimitExceeded",
    "Topic",
    "TopicOptions",
    "Unreachable",
    "View",
    "Watch",
    "Worker",
    "encode_job",
    "handler",
    "on_worker_start",
    "on_worker_stop",
    "txn",
]
