"""A Huey task, with its queue, schedule and results in Redis. As a script, it submits jobs."""

from huey import RedisHuey
from ledger import SENTINELS, URL, delay, numbers, payload, perform, primary

server = {"connection_pool": primary().connection_pool} if SENTINELS else {"url": URL}
huey = RedisHuey(**server, store_intermediate_errors=False)


@huey.task(retries=1, retry_delay=1)
def job(number: int, data: str) -> int:
    return perform(number, data)


if __name__ == "__main__":
    # Huey names a task after its module, which must not be `__main__`.
    from with_huey import job as task

    results = [
        task.schedule((it, payload(it)), delay=delay(it)) if delay(it) else task(it, payload(it))
        for it in numbers()
    ]
    print(sum(result.get(blocking=True, timeout=60) == number for number, result in enumerate(results)))
