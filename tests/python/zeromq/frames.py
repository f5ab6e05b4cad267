"""One plain socket, which knows nothing of zmesh. It sends its messages as requests or as replies,
prints what it has received, and stays until its input ends."""

import importlib
import json
import sys
from pathlib import Path

plan = json.loads(Path(sys.argv[1]).read_text())
zmq = importlib.import_module(plan["library"])
kind = plan["type"]
socket = zmq.Context().socket(getattr(zmq, kind))
for name, value in plan["options"].items():
    socket.setsockopt(getattr(zmq, name.upper()), value.encode() if isinstance(value, str) else value)
(socket.bind if plan["binds"] else socket.connect)(plan["address"])

seen = []
for message in plan["messages"]:
    frames = [bytes.fromhex(frame) for frame in message]
    if kind in ("DEALER", "PUSH", "REQ"):
        socket.send_multipart(frames)
    if kind == "PUSH":
        continue
    received = socket.recv_multipart()
    peer = [received.pop(0)] if kind == "ROUTER" else []
    seen.append([frame.hex() for frame in received])
    if kind in ("REP", "ROUTER"):
        socket.send_multipart(peer + frames)
print(json.dumps(seen), flush=True)
sys.stdin.read()
