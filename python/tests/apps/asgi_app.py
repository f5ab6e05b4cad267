"""An ASGI application that opens its node in its lifespan, and leaves its drain to a signal."""

from __future__ import annotations

import json
import os
from typing import Any

import zmesh.aio

KEY = os.environ["APP_KEY"]


async def application(scope: dict[str, Any], receive: Any, send: Any) -> None:
    if scope["type"] == "lifespan":
        await receive()
        async with zmesh.aio.Node(timeout=60) as node:
            node.drain_on_signal()
            node.serve(KEY)(lambda sender, count: count + 1)
            scope["state"].update(node=node, lock=node.kv.lock(KEY))
            await send({"type": "lifespan.startup.complete"})
            await receive()
        await send({"type": "lifespan.shutdown.complete"})
        return
    node, lock = scope["state"]["node"], scope["state"]["lock"]
    async with lock:
        count = await node.request(node.id, KEY, int(await node.kv.get(KEY) or 0))
        await node.kv.set(KEY, str(count), lock=lock)
    body = json.dumps({"count": count, "process": os.getpid(), "node": node.id}).encode()
    await send({"type": "http.response.start", "status": 200})
    await send({"type": "http.response.body", "body": body})
