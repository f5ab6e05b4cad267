"""Job queues: waiting, delayed, retrying, running, dead, cancelled and finished jobs; a restored queue."""

import json
import time
from typing import Any

from cluster import Cluster
from content import Listing, only

from . import PHASES

YEAR_MS = 366 * 86_400_000
# The record of a finished job is discarded at any time.
FIELDS_BY_STATE = {"done": "id state tries result", "cancelled": "id state time"}
FIELDS_OF_UNFINISHED = "id state tries time payload key failure traceback"


def has_passed(moment_ms: int) -> bool:
    return time.time() * 1000 >= moment_ms


class Jobs:
    """Finds the stored jobs. The key `ids/QUEUE/NAME` has the id, state and time that each had."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.noted = {}
        for row in cluster.rows("kv list ids/"):
            _, queue, name = row["key"].split("/")
            self.noted[queue, name] = json.loads(row["value"])

    def id(self, queue: str, name: str) -> str:
        return str(self.noted[queue, name][0])

    def status(self, queue: str, name: str) -> Any:
        job_id = self.id(queue, name)
        done = self.cluster.attempt(f"job show {queue} {job_id}")
        if "NOT_FOUND" in done.stdout + done.stderr:
            return {"id": job_id, "state": "unknown"}
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)

    def as_stored(self, queue: str, name: str) -> Any:
        """Undoes what time does: a retry comes due, and a cancellation is forgotten after a year."""
        _, state, moment = self.noted[queue, name]
        job = self.status(queue, name)
        is_due = (state, job["state"]) == ("retrying", "waiting") and has_passed(moment)
        # The job named `cancelled` is never forgotten, because no worker has passed its record.
        may_be_forgotten = state == "cancelled" and name != "cancelled" and has_passed(moment + YEAR_MS)
        if is_due or (may_be_forgotten and job["state"] in ("unknown", "done")):
            job |= {"state": state, "time": moment}
        return job

    def listed(self, queue: str, state: str) -> list[Any]:
        return self.cluster.rows(f"job list {queue} --state {state}")

    def payloads(self, queue: str, state: str) -> list[Any]:
        return [job["payload"] for job in self.listed(queue, state)]

    def work(self, queue: str, count: int, flags: str = "") -> None:
        """The result of each job is its payload."""
        self.cluster.run(f"log consume {queue} workers --count {count} {flags} -- cat")

    def assert_done(self, queue: str, *names: str) -> None:
        for name in names:
            assert only(self.status(queue, name), "state result") == {"state": "done", "result": name}


def queues(cluster: Cluster) -> list[Any]:
    return [queue for queue in cluster.rows("job list") if queue["queue"].endswith(PHASES)]


def portable(cluster: Cluster) -> Listing:
    jobs = Jobs(cluster)
    for queue, name in jobs.noted:
        job = jobs.as_stored(queue, name)
        fields = FIELDS_BY_STATE.get(job["state"], FIELDS_OF_UNFINISHED)
        # In a copy, a running job waits.
        yield f"job {name} of {queue}", only(job, "id payload" if queue.startswith("running") else fields)
    for phase in PHASES:
        done = jobs.listed(f"reports.{phase}", "done")
        yield f"results, {phase}", {job["id"]: job.get("result") for job in done}
        records = cluster.rows(f"log read reports.{phase}")
        yield f"headers, {phase}", [record["headers"] for record in records if record.get("key") == "k"]
        yield f"postponed jobs, {phase}", postponed(jobs, phase)
        turns = jobs.listed(f"turns.{phase}", "waiting")
        yield f"turns, {phase}", [(job["payload"], job["tries"]) for job in turns]
    for summary in queues(cluster):
        group = cluster.row(f"log groups show {summary['queue']} workers")
        listed = only(summary, "delayed dead is_paused")
        listed["unfinished"] = summary["waiting"] + summary["retrying"] + summary["running"]
        listed["options"] = group["options"]
        listed["backoff"] = group["policy"]["backoff"]
        yield f"queue {summary['queue']}", listed
    yield "role of the client", cluster.policy()["identities"]["tester"]["role"]


def postponed(jobs: Jobs, phase: str) -> list[Any]:
    retrying = jobs.listed(f"postponed.{phase}", "retrying")
    waiting = jobs.listed(f"postponed.{phase}", "waiting")
    due = int(jobs.cluster.row(f"kv get due/{phase}")["value"])
    assert not waiting or has_passed(due), "postponed jobs are due too soon"
    return sorted({(job["payload"], job["id"], job["tries"]) for job in retrying + waiting})


def local(cluster: Cluster) -> Listing:
    jobs = Jobs(cluster)
    for phase in PHASES:
        job = jobs.status(f"running.{phase}", "stuck")
        yield f"running job, {phase}", only(job, "state tries time worker failure traceback")
    for queue in queues(cluster):
        yield f"stops of {queue['queue']}", [(stop["reason"], stop["worker"]) for stop in queue["stops"]]


def use_portable(cluster: Cluster) -> None:
    jobs = Jobs(cluster)
    for phase in PHASES:
        finish_reports(jobs, f"reports.{phase}")
        extend_restored_queue(jobs, phase)
        pass_postponed_jobs(jobs, f"postponed.{phase}")

        jobs.work(f"turns.{phase}", 5)
        assert jobs.payloads(f"turns.{phase}", "waiting") == []

        queue = f"unclaimed.{phase}"
        cluster.run_confirmed(f"log groups move {queue} workers --to first")
        jobs.work(queue, 1)
        jobs.assert_done(queue, "waiting")

        # A worker that restarts under its name gets its job again. In a copy, any worker does.
        queue = f"running.{phase}"
        worker = jobs.status(queue, "stuck").get("worker", "another")
        jobs.work(queue, 1, f"--member {worker}")
        jobs.assert_done(queue, "stuck")
    assert [queue for queue in cluster.rows("job list") if queue["stops"]] == []


def finish_reports(jobs: Jobs, queue: str) -> None:
    cluster = jobs.cluster
    cluster.run_confirmed(f"job requeue {queue} {jobs.id(queue, 'failing')}")
    cluster.run_confirmed(f"job cancel {queue} {jobs.id(queue, 'long')} {jobs.id(queue, 'delayed')}")
    new = cluster.row(f"job enqueue {queue} new")["id"]
    jobs.work(queue, 4)
    jobs.assert_done(queue, "failing", "due", "waiting")
    assert cluster.row(f"job show {queue} {new}").get("result") == "new", "no cancelled job runs before it"
    assert sorted(jobs.payloads(queue, "dead")) == ["buried", "slow"]
    assert jobs.payloads(queue, "waiting") == []


def extend_restored_queue(jobs: Jobs, phase: str) -> None:
    """Only a queue that knows its ancestor can be extended from a later dump."""
    cluster = jobs.cluster
    queue = f"restored.{phase}"
    cluster.run_confirmed(f"restore ../dump.jsonl --topic mails.{phase} --as {queue}")
    # Whether these two retries are due depends on the date.
    cluster.run_confirmed(f"job cancel {queue} {jobs.id(queue, 'failing')} {jobs.id(queue, 'postponed')}")
    cluster.run_confirmed(f"job requeue {queue} --all")
    assert jobs.payloads(queue, "waiting") == ["buried", "waiting", "after the dump", "delayed"]
    # The release has paused the consumer group, and this build holds the topic.
    cluster.run(f"log groups resume {queue} workers")
    cluster.run_confirmed(f"log cursors clear {queue} _restored")
    jobs.work(queue, 3)
    jobs.assert_done(queue, "buried", "waiting")
    assert jobs.payloads(queue, "waiting") == ["delayed"]


def pass_postponed_jobs(jobs: Jobs, queue: str) -> None:
    """Thousands of postponed jobs do not starve a new one, even once they are due."""
    new = jobs.cluster.row(f"job enqueue {queue} new")["id"]
    for _ in range(40):
        jobs.work(queue, 1)
        if jobs.cluster.row(f"job show {queue} {new}")["state"] == "done":
            return
    raise AssertionError(f"a new job of {queue} does not get its turn")


def use_local(cluster: Cluster) -> None:
    """A copy keeps all that can be used."""


def assert_acknowledged(cluster: Cluster, receipts: list[str]) -> None:
    waiting = {job["id"]: job["payload"] for job in Jobs(cluster).listed("noise.killed", "waiting")}
    assert [waiting.get(job_id) for job_id in receipts] == list(range(len(receipts)))
    cluster.run("log consume noise.worked workers --until-empty -- cat")
