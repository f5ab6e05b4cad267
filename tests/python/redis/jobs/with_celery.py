"""A Celery application, with its broker and its results in Redis. As a script, it submits jobs."""

from celery import Celery
from ledger import AUTH, DATABASE, SENTINELS, URL, delay, numbers, payload, perform

url = ";".join(f"sentinel://:{AUTH['password']}@{host}:{port}/{DATABASE}" for host, port in SENTINELS) or URL
app = Celery(broker=url, backend=url)
if SENTINELS:
    options = {"master_name": "mymaster", "sentinel_kwargs": AUTH}
    app.conf.update(broker_transport_options=options, result_backend_transport_options=options)
app.conf.task_acks_late = True


@app.task(name="job", autoretry_for=[RuntimeError], default_retry_delay=1)
def job(number: int, data: str) -> int:
    return perform(number, data)


if __name__ == "__main__":
    results = [job.apply_async([it, payload(it)], countdown=delay(it) or None) for it in numbers()]
    print(sum(result.get(timeout=60) == number for number, result in enumerate(results)))
