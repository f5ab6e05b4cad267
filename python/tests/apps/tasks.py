"""The handlers that `test_workers.py` runs with `zmesh-worker`."""

import os
import re
import signal
import time

import zmesh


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


@zmesh.handler("finishes", "interrupted")
def await_file(job: zmesh.Delivery, path: str) -> int:
    while not os.path.exists(path):
        time.sleep(0.02)
    return job.tries
