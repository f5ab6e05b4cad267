"""A Celery worker that sends itself tasks, which use the node that its parent process has opened."""

from __future__ import annotations

import json
import os

import celery
import celery.signals
from wsgi_app import KEY, increment, node

application = celery.Celery(broker="memory://")
application.conf.worker_prefetch_multiplier = 0


def work() -> None:
    node.log.append(KEY, json.dumps(increment()))


task = application.task(work)


def send_tasks(**_: object) -> None:
    for _number in range(int(os.environ["APP_TASKS"])):
        task.delay()


celery.signals.worker_ready.connect(send_tasks)
