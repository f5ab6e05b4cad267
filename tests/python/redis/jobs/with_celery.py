"""A Celery application, with its broker and its results in Redis. As a script, it submits jobs."""

from celery import Celery
from ledger import URL, delay, numbers, payload, perform

app = Celery(broker=URL, backend=URL)
app.conf.task_acks_late = True


@app.task(name="job", autoretry_for=[RuntimeError], default_retry_delay=1)
def job(number: int, data: str) -> int:
    return perform(number, data)


if __name__ == "__main__":
    results = [job.apply_async([it, payload(it)], countdown=delay(it) or None) for it in numbers()]
    print(sum(result.get(timeout=60) == number for number, result in enumerate(results)))
