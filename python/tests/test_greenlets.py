"""Under gevent and eventlet, waits let other greenlets run."""

from __future__ import annotations

import pytest
from test_process import output_of, unix

pytestmark = unix

GEVENT = "from gevent import monkey; monkey.patch_all()\n"
EVENTLET = "import warnings; warnings.simplefilter('ignore'); import eventlet; eventlet.monkey_patch()\n"
NODE = "import os, signal, threading, time, zmesh\nnode = zmesh.Node(bind='tcp://127.0.0.1:0', timeout=30)\n"


@pytest.mark.parametrize(
    "start", [GEVENT + NODE, NODE + GEVENT, EVENTLET + NODE], ids=["gevent", "late", "eventlet"]
)
def test_handlers_and_callers_run_concurrently(start: str) -> None:
    """No request is answered until all are in their handlers."""
    program = """
together, replies = threading.Barrier(4, timeout=30), []
node.serve("meet")(lambda sender, value: together.wait())
callers = [threading.Thread(target=lambda: replies.append(node.call("meet"))) for _ in range(4)]
[it.start() for it in callers], [it.join() for it in callers]
print(sorted(replies))
"""
    assert output_of(start + program) == "[0, 1, 2, 3]\n"


def test_timeout_of_gevent_ends_a_wait_and_loses_nothing() -> None:
    program = """
import gevent
news = node.subscribe("news", echo=True)
with gevent.Timeout(0.05, False):
    next(news)
node.publish("news", "later")
print(next(news).payload)
"""
    assert output_of(GEVENT + NODE + program) == "later\n"


def test_end_of_a_stream_closes_only_its_own_generator() -> None:
    program = """
closed = threading.Event()
@node.serve("follow")
def follow(sender, value):
    try:
        with node.subscribe("nothing") as nothing:
            yield "subscribed"
            yield from nothing
    finally:
        closed.set()
news = node.subscribe("news", echo=True)
with node.stream("follow") as replies:
    print(next(replies))
print(closed.wait(30), node.publish("news", "later"), next(news).payload)
"""
    assert output_of(GEVENT + NODE + program) == "subscribed\nTrue 1 later\n"


def test_signal_drains_while_the_hub_is_waiting() -> None:
    program = """
started = threading.Event()
node.on_tick("slow")(lambda *_: (started.set(), time.sleep(0.3), print("done")))
node.drain_on_signal()
node.tick(node.id, "slow")
started.wait()
monkey.get_original("_thread", "start_new_thread")(os.kill, (os.getpid(), signal.SIGTERM))
node.wait_closed()
"""
    assert output_of(GEVENT + NODE + program) == "done\n"


def test_child_leaves_the_wakeups_of_its_parent_alone() -> None:
    """A fork copies the greenlets of the handlers, with the pipes on which they wait."""
    program = """
node.serve("process")(lambda sender, value: os.getpid())
parent = node.id
node.request(parent, "process")
if (child := os.fork()) == 0:
    node.wait_for(parent)
    print({node.request(parent, "process") for _ in range(50)} == {os.getppid()}, flush=True)
    os._exit(node.request(node.id, "process") != os.getpid())
print(os.waitpid(child, 0)[1])
"""
    assert output_of(GEVENT + NODE + program) == "True\n0\n"
