"""A blocking client of the JetStream API. It returns the server's JSON, as the listings need it."""

import asyncio
import base64
import json
from typing import Any

import nats
from sandbox import DEADLINE


class JetStream:
    """Bytes are Latin-1 text."""

    def __init__(self, address: tuple[str, int], token: str) -> None:
        host, port = address
        self.runner = asyncio.Runner()
        connect = nats.connect(
            f"nats://{host}:{port}", token=token, allow_reconnect=False, connect_timeout=DEADLINE
        )
        self.client = self.runner.run(connect)

    def close(self) -> None:
        self.runner.run(self.client.close())
        self.runner.close()

    def publish(self, subject: str, body: str = "", headers: dict[str, str] | None = None) -> Any:
        request = self.client.request(subject, body.encode("latin-1"), DEADLINE, headers=headers)
        return json.loads(self.runner.run(request).data)

    def api(self, path: str, **fields: object) -> Any:
        answer = self.publish(f"$JS.API.{path}", json.dumps(fields) if fields else "")
        assert "error" not in answer, f"{path}: {answer['error']}"
        return answer

    def message(self, stream: str, **selector: object) -> Any:
        message = self.api(f"STREAM.MSG.GET.{stream}", **selector)["message"]
        for field in "data", "hdrs":
            message[field] = base64.b64decode(message.get(field) or "").decode("latin-1")
        return message

    def receive(self, subject: str, queue_group: str) -> str:
        """Returns the first message of a push consumer."""
        subscription = self.runner.run(self.client.subscribe(subject, queue_group))
        message = self.runner.run(subscription.next_msg(DEADLINE))
        return message.data.decode("latin-1")

    def consume(self, stream: str, consumer: str, seconds: float = 60) -> str | None:
        """Pulls and acknowledges one message, if one arrives in time."""
        inbox = self.client.new_inbox()
        subscription = self.runner.run(self.client.subscribe(inbox))
        pull = json.dumps({"batch": 1, "expires": int(seconds * 1e9)}).encode()
        self.runner.run(self.client.publish(f"$JS.API.CONSUMER.MSG.NEXT.{stream}.{consumer}", pull, inbox))
        message = self.runner.run(subscription.next_msg(DEADLINE))
        if not message.reply:
            return None
        self.runner.run(message.ack_sync(DEADLINE))
        return message.data.decode("latin-1")
