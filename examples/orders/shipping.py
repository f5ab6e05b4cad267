"""Shipping, on plain ZeroMQ sockets."""

import json
import os

import zmq

context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
worker, client = context.socket(zmq.REP), context.socket(zmq.REQ)
# Send only over live connections, and allow a second attempt after a timeout.
client.immediate = client.req_relaxed = client.req_correlate = 1
for address in os.environ["ZMQ_URL"].split(","):
    worker.connect(address)
    client.connect(address)


def look_up(subject: bytes, item: bytes) -> int:
    for _attempt in range(3):
        client.send_multipart([subject, item])
        if client.poll(2000):
            status, reply = client.recv_multipart()
            if status == b"OK":
                return int(reply)
    raise LookupError(f"no reply from {subject.decode()}")


def handle(subject: bytes, item: bytes) -> object:
    if subject == b"shipping.cost":
        return 150
    parcels = min(look_up(b"orders.demand", item), look_up(b"stock.level", item))
    return {"parcels": parcels, "insured": parcels * look_up(b"prices.unit", item)}


while True:
    subject, payload = worker.recv_multipart()
    if subject == b"zmesh.subjects":
        worker.send(b"shipping.cost shipping.plan")
        continue
    try:
        worker.send(json.dumps(handle(subject, payload)).encode())
    except LookupError as error:
        worker.send_multipart([b"ERROR", str(error).encode()])
