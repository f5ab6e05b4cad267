"""The warnings of the Rust core reach `logging`."""

from __future__ import annotations

import textwrap

import pytest
from test_process import output_of, unix

pytestmark = unix

PRELUDE = """
import ctypes, logging.handlers, os, queue, signal, sys, time, types, zmesh
def warning_of(name):
    records = queue.Queue()
    logging.getLogger("zmesh").handlers = [logging.handlers.QueueHandler(records)]
    listener = zmesh.Node(bind="tcp://127.0.0.1:0")
    zmesh.Node(name, connect=listener.address, cluster="another")
    while f"refused a node node={name}" not in (record := records.get(timeout=30)).message:
        pass
    print(record.name, record.levelname, flush=True)
"""


@pytest.mark.parametrize("patch", ["", "import gevent.monkey; gevent.monkey.patch_all()"])
def test_idle_process_and_its_child_log_their_warnings(patch: str) -> None:
    program = """
        warning_of("parent")
        if os.fork() == 0:
            warning_of("child")
            os._exit(0)
        os.wait()
    """
    assert output_of(patch + PRELUDE + textwrap.dedent(program)) == "zmesh.core WARNING\n" * 2


def test_closed_descriptors_are_logged_and_print_no_panic() -> None:
    """A uWSGI master closes them when it reloads.

    An idle runtime sleeps through that. So a signal, which only its thread accepts, makes it poll again.
    """
    program = """
        records = queue.Queue()
        logging.getLogger("zmesh").addHandler(logging.handlers.QueueHandler(records))
        sys.modules["uwsgi"] = types.ModuleType("uwsgi")
        node = zmesh.Node(bind="tcp://127.0.0.1:0")
        list(node.events(timeout=0.01))  # The runtime fires a timer only after the node's tasks have started.
        signal.signal(signal.SIGUSR1, lambda *_: None)
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
        os.closerange(3, 256)
        while records.empty() or "closed the descriptors" not in records.get().message:
            os.kill(os.getpid(), signal.SIGUSR1)
            time.sleep(0.02)
            zmesh._warnings.flush()
        os._exit(0)
    """
    assert output_of(PRELUDE + textwrap.dedent(program)) == ""
