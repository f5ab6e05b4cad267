"""A Huey task, with its queue, schedule and results in Redis. As a script, it submits jobs."""

from huey import RedisHuey
from ledger import URL, delay, numbers, perform

huey = RedisHuey(url=URL, store_intermediate_errors=False)


@huey.task(retries=1, retry_delay=1)
def job(number: int) -> int:
    return perform(number)


if __name__ == "__main__":
    # Huey names a task after its module, which must not be `__main__`.
    from with_huey import job as task

    results = [task.schedule((it,), delay=delay(it)) if delay(it) else task(it) for it in numbers()]
    print(sum(result.get(blocking=True, timeout=60) == number for number, result in enumerate(results)))
