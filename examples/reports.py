"""A periodic job, a retry, a time limit and a result. Start a cluster first: `zmesh cluster start`."""

import zmesh


def build(job: zmesh.Delivery, month: str) -> str:
    if job.tries == 1:
        raise ConnectionError("the database is busy")
    return f"report for {month}, attempt {job.tries}"


with zmesh.Node() as node, node.log.worker("reports", "builders", build, time_limit=30):
    node.log.configure_queue("reports")
    node.log.periodic("reports", "nightly", "this month", cron="0 3 * * *", zone="Europe/Berlin")
    print(node.log.enqueue("reports", "May").result(timeout=60))
