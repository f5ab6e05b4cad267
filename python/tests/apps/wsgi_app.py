"""A web application that opens its node, and uses it, when it is imported."""

from __future__ import annotations

import contextlib
import importlib
import json
import os
from typing import Any

import zmesh

KEY, HAS_HANDLER = os.environ["APP_KEY"], os.environ["APP_HANDLER"] == "yes"

node = zmesh.Node(timeout=60)
node.kv.get(KEY)
lock = node.kv.lock(KEY)

if HAS_HANDLER:
    node.serve(KEY)(lambda sender, count: count + 1)


def leave() -> None:
    node.kv.add(f"{KEY}/exits")
    node.drain()


with contextlib.suppress(ImportError):
    importlib.import_module("uwsgi").atexit = leave  # type: ignore[attr-defined]


def increment() -> dict[str, Any]:
    """Loses updates unless the lock excludes all other processes, threads and greenlets."""
    with lock:
        count = int(node.kv.get(KEY) or 0)
        count = node.request(node.id, KEY, count) if HAS_HANDLER else count + 1
        node.kv.set(KEY, str(count), lock=lock)
    try:
        node.wait_for("nobody", timeout=0.01)
    except zmesh.Unreachable:
        return {"count": count, "process": os.getpid(), "node": node.id}
    raise AssertionError("the wait has not timed out")


def application(environ: dict[str, Any], start_response: Any) -> list[bytes]:
    body = json.dumps(increment()).encode()
    start_response("200 OK", [("Content-Length", str(len(body)))])
    return [body]
