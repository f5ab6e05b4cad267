"""Prints what croniter computes for random expressions and zones, for the test in `kv/due_times.rs`.

    pip install croniter
    python tests/python/cron_times.py >crates/zmesh-store/src/outbox/due_times/croniter.txt

The times are in the past, so that they do not depend on the age of a database of time zones. Near a change
of offset, croniter runs a fixed time twice, so a case ends before one, and Rust has its own test for that.
"""

import random
from datetime import datetime
from zoneinfo import ZoneInfo

from croniter import croniter

ZONES = "UTC Europe/Berlin America/New_York America/Santiago Asia/Kathmandu Australia/Lord_Howe"
FIELDS = [(0, 59), (0, 23), (1, 28), (1, 12), (0, 6)]
rng = random.Random(0)


def field(low: int, high: int) -> str:
    first, last = sorted(rng.sample(range(low, high), 2))
    forms = ["*", "*", first, f"{first},{last}", f"{first}-{last}", f"{first}-{last}/2"]
    return str(rng.choice([*forms, f"*/{rng.randint(2, 5)}"]))


def is_near_a_change(time: int, zone: ZoneInfo) -> bool:
    return len({datetime.fromtimestamp(time + it, zone).utcoffset() for it in (-7_200, 7_200)}) > 1


for _ in range(500):
    expression, zone = " ".join(field(*it) for it in FIELDS), ZoneInfo(rng.choice(ZONES.split()))
    times = [rng.randrange(1_300_000_000, 1_500_000_000)]
    due = croniter(expression, datetime.fromtimestamp(times[0], zone))
    while len(times) < 6 and not is_near_a_change(time := int(due.get_next()), zone):
        times.append(time)
    print(expression, zone, " ".join(map(str, times)), sep="|")
