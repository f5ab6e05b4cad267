"""Increments counters in a django-redis cache. With `count`, it prints the total."""

import sys

from django.conf import settings
from django.core.cache import cache
from ledger import LIMIT, URL, numbers, record

settings.configure(CACHES={"default": {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": URL}})


def increment(key: str) -> int:
    cache.add(key, 0, timeout=3_600)
    return int(cache.incr(key))


if sys.argv[1:] == ["count"]:
    print(cache.get("total"))
else:
    for number in numbers():
        increment("total")
        if increment(f"user-{number // 4}") <= LIMIT:
            record("allowed", number // 4)
