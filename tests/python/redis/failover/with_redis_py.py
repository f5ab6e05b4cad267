"""Increments a key for ever, and prints each reply. Without SENTINELS it is a plain client of HAProxy."""

import os
import sys
import time

from redis import Redis, RedisError, Sentinel

options = {"password": os.environ["REDIS_PASSWORD"], "socket_timeout": 10}
if hosts := os.environ["SENTINELS"].split():
    sentinel = Sentinel([(host, 6379) for host in hosts], sentinel_kwargs=options, **options)
    client = sentinel.master_for("mymaster", client_name=sys.argv[1])
else:
    client = Redis("127.0.0.1", client_name=sys.argv[1], **options)
while True:
    try:
        print(client.incr(sys.argv[1]), flush=True)
    except RedisError as error:
        print(sys.argv[1], error, file=sys.stderr)
    time.sleep(0.1)
