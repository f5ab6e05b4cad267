"""A Dramatiq actor, with its broker and its results in Redis. As a script, it submits jobs."""

import dramatiq
from dramatiq.brokers.redis import RedisBroker
from dramatiq.results import Results
from dramatiq.results.backends import RedisBackend
from ledger import SENTINELS, URL, delay, numbers, payload, perform, primary

server = {"client": primary()} if SENTINELS else {"url": URL}
broker = RedisBroker(**server)
broker.add_middleware(Results(backend=RedisBackend(**server)))
dramatiq.set_broker(broker)


@dramatiq.actor(min_backoff=200, store_results=True)
def job(number: int, data: str) -> int:
    return perform(number, data)


if __name__ == "__main__":
    sent = [
        job.send_with_options(args=(it, payload(it)), delay=1_000 * delay(it) or None) for it in numbers()
    ]
    print(sum(it.get_result(block=True, timeout=60_000) == number for number, it in enumerate(sent)))
    broker.join(job.queue_name, timeout=60_000)
