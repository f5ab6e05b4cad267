"""A periodic job, a retry, a time limit and a result. Start a cluster first: `zmesh cluster start`."""

import zmesh


@zmesh.handler("reports", time_limit=30)
def build(job: zmesh.Delivery, month: str) -> str:
    if job.tries == 1:
        raise ConnectionError("the database is busy")
    return f"report for {month}, attempt {job.tries}"


with zmesh.Node() as node, node.worker(build):
    reports = node.queue("reports")
    reports.periodic("nightly", "this month", cron="0 3 * * *", zone="Europe/Berlin")
    print(reports.enqueue("May").result(timeout=60))
