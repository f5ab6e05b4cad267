"""Sends requests to an application with Flask-Limiter. With `count`, it prints their total."""

import sys

from flask import Flask, request
from flask_limiter import Limiter
from ledger import LIMIT, URL, numbers, record

PLENTY = 100_000

app = Flask(__name__)
limiter = Limiter(lambda: request.path, app=app, storage_uri=URL, strategy=sys.argv[1], headers_enabled=True)


@app.get("/total")
@limiter.limit(f"{PLENTY}/hour")
def total() -> str:
    return ""


@app.get("/users/<user>")
@limiter.limit(f"{LIMIT}/hour")
def visit(user: str) -> str:
    return user


client = app.test_client()
if sys.argv[2:] == ["count"]:
    print(PLENTY - 1 - int(client.get("/total").headers["X-RateLimit-Remaining"]))
else:
    for number in numbers():
        assert client.get("/total").status_code == 200
        status = client.get(f"/users/{number // 4}").status_code
        assert status in (200, 429)
        if status == 200:
            record("allowed", number // 4)
