"""The handlers that `test_workers.py` runs with `zmesh-worker`."""

import multiprocessing
import os
import re
import resource
import signal
import sys
import time

import zmesh


@zmesh.on_worker_start
def announce_start(node: zmesh.Node) -> None:
    print("hook: start", file=sys.stderr)


@zmesh.on_worker_stop
def announce_stop(node: zmesh.Node) -> None:
    print("hook: stop", file=sys.stderr)


@zmesh.handler("scripts")
def act_as_a_script(job: zmesh.Delivery) -> int:
    signal.signal(signal.SIGALRM, signal.SIG_IGN)  # Only the main thread may.
    child = multiprocessing.get_context("fork").Process(target=time.sleep, args=(600,))
    child.start()
    time.sleep(0.05)
    child.terminate()
    child.join()
    return os.getpid()


@zmesh.handler("backtracks", time_limit=0.5)
def backtrack(job: zmesh.Delivery) -> int:
    if job.tries == 1:
        re.match("(a+)+$", "a" * 64 + "b")  # This holds the GIL.
    return os.getpid()


@zmesh.handler("crashes")
def crash(job: zmesh.Delivery) -> int:
    if job.tries == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    return job.tries


@zmesh.handler("segfaults", tries=1)
def segfault(job: zmesh.Delivery) -> None:
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    os.kill(os.getpid(), signal.SIGSEGV)


@zmesh.handler("finishes", "interrupted")
def await_file(job: zmesh.Delivery, path: str) -> int:
    while not os.path.exists(path):
        time.sleep(0.02)
    return job.tries
