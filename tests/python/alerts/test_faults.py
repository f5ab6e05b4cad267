"""Each alert fires under the fault that it names. Its advice ends it, and loses no data."""

from __future__ import annotations

import asyncio
import json
import re
import signal
from collections.abc import Awaitable, Callable
from contextlib import suppress
from urllib.error import HTTPError

import aiohttp
import nats
import pytest
import redis
from members import AUTHORIZATION, DEADLINE, ZMESH, Lab, Member, eventually, run
from nats.js import JetStreamContext
from prometheus import Prometheus, fired, shipped_rules

RECORDS = [f"record-{it}" for it in range(20)]
MINUTE = 60


def write(member: Member) -> None:
    member.zmesh("kv set kept value")
    member.zmesh("log append kept -", "\n".join(RECORDS))


def assert_kept(member: Member) -> None:
    assert member.zmesh("kv get kept") == "value"
    assert member.zmesh("log read kept").split() == RECORDS


def consume(member: Member, topic: str) -> list[str]:
    return member.zmesh(f"log consume {topic} workers --until-empty").split()


def jetstream(member: Member, program: Callable[[JetStreamContext], Awaitable[object]]) -> None:
    async def main() -> None:
        async with await nats.connect(member.nats) as client:
            await program(client.jetstream(timeout=DEADLINE))

    asyncio.run(main())


def fill_store(member: Member, value: bytes) -> int:
    """Writes keys until one is refused, and returns their number."""
    for count in range(10_000):
        try:
            member.request("PUT", f"/v1/keys/fill/{count}", value)
        except HTTPError:
            return count
    raise AssertionError("the store has no limit")


def flip_bit(member: Member) -> None:
    """Damages one of the written records, in a WAL segment that is complete."""
    for _ in range(4):
        member.request("POST", "/v1/topics/events/records", b"x" * 500_000)
    segment = next(it for it in sorted(member.data.glob("log0/*.wal")) if b"record-7" in it.read_bytes())
    with segment.open("r+b") as file:
        file.seek(file.read().index(b"record-7"))
        file.write(b"s")


def keys(member: Member) -> int:
    return int(json.loads(member.zmesh("kv state --json"))["keys"])


def killed_members(lab: Lab) -> None:
    n1, n2, n3 = lab.cluster("--in-sync-lag-max=3s")
    prometheus = Prometheus(lab, n1, n2, n3)
    n3.kill()
    write(n1)
    prometheus.fires("ZmeshNodeDown", instance="n3")
    prometheus.fires("ZmeshUnderReplicated", service="kv")
    assert max(prometheus.values('zmesh_follower_lag_entries{member="n3"}')) > 0
    n2.kill()
    prometheus.fires("ZmeshNoLeader", service="kv")
    n2.start()
    n3.start()
    prometheus.ends("ZmeshNodeDown", "ZmeshUnderReplicated", "ZmeshNoLeader")
    assert_kept(n3)
    assert "ZmeshLinkMissing" not in fired()


def vanished_targets(lab: Lab) -> None:
    member = lab.single()
    prometheus = Prometheus(lab, member)
    prometheus.discover()
    prometheus.fires("ZmeshNoTargets")
    prometheus.discover(member)
    prometheus.ends("ZmeshNoTargets")


def pausing_leaders(lab: Lab) -> None:
    members = lab.cluster("--election-timeout=300ms")
    write(members[0])
    prometheus = Prometheus(lab, *members)

    def pause_leader() -> None:
        for leader in filter(Member.leads, members):
            others = [it for it in members if it is not leader]
            leader.process.send_signal(signal.SIGSTOP)
            eventually("another leader", lambda: any(map(Member.leads, others)))  # noqa: B023
            leader.process.send_signal(signal.SIGCONT)

    prometheus.fires("ZmeshElections", pause_leader, service="kv")
    prometheus.ends("ZmeshElections")
    assert_kept(members[0])


def cut_link(lab: Lab) -> None:
    n1, n2, n3 = lab.cluster()
    prometheus = Prometheus(lab, n1, n2, n3)
    rules = f"""
        add table ip cut
        add chain ip cut sent {{ type filter hook output priority 0; }}
        add rule ip cut sent meta skgid {n2.port} tcp dport {n3.port} drop
        add rule ip cut sent meta skgid {n3.port} tcp dport {n2.port} drop
    """
    run("nft", rules)
    prometheus.fires("ZmeshLinkMissing", instance="n2", member="n3")
    write(n1)
    run("nft", "delete table ip cut")
    prometheus.ends("ZmeshLinkMissing")
    assert_kept(n3)


def wrong_clock(lab: Lab) -> None:
    n1, n2, n3 = lab.cluster()
    prometheus = Prometheus(lab, n1, n2, n3)
    # The faketime command would stay as a parent, and keep signals from the member.
    library = run("faketime", "-m", "now", "printenv", "LD_PRELOAD")
    n3.restart(wrapper=("env", f"LD_PRELOAD={library}", "FAKETIME=+5s", "FAKETIME_DONT_FAKE_MONOTONIC=1"))
    write(n3)
    prometheus.fires("ZmeshClockSkew", instance="n3")
    n3.restart()
    prometheus.ends("ZmeshClockSkew")
    assert_kept(n3)


def slow_disk(lab: Lab) -> None:
    member = lab.single()
    write(member)
    prometheus = Prometheus(lab, member)
    with member.faulty_syncs("delay_enter=400ms"):
        prometheus.fires("ZmeshSlowDisk", lambda: member.zmesh("kv add count 1"))
    assert "ZmeshStalled" not in fired()
    with member.faulty_syncs("delay_enter=600s"):
        lab.spawn("writer", *member.command("kv add count 1"))
        prometheus.fires("ZmeshStalled", instance="n1")
    prometheus.ends("ZmeshSlowDisk", "ZmeshStalled")
    assert_kept(member)


def failing_disk(lab: Lab) -> None:
    n1, n2, n3 = lab.cluster()
    write(n1)
    prometheus = Prometheus(lab, n1, n2, n3)
    with n3.faulty_syncs("error=EIO"):
        prometheus.fires("ZmeshNodeDown", lambda: n1.zmesh("kv add count 1", check=False), instance="n3")
    assert n3.process.wait(DEADLINE)
    assert "check the disk" in (lab.directory / "n3.log").read_text()
    n3.start()
    prometheus.ends("ZmeshNodeDown")
    assert_kept(n3)


def incomplete_cluster(lab: Lab) -> None:
    """A replica that fails ends its process, so only one that cannot start raises this alert."""
    prometheus = Prometheus(lab, lab.single(number=4))
    n1, n2, n3 = lab.members()
    n1.start()
    prometheus.discover(n1)
    prometheus.fires("ZmeshReplicaStopped", instance="n1", service="kv")
    with pytest.raises(HTTPError) as refusal:
        n1.request("GET", "/readyz")
    assert b"n2" in refusal.value.read()
    n2.start()
    n3.start()
    prometheus.ends("ZmeshReplicaStopped")


def growing_topic(lab: Lab) -> None:
    member = lab.single()
    member.resize_disk("64m")
    write(member)
    prometheus = Prometheus(lab, member)
    appended = 0

    def append() -> None:
        nonlocal appended
        with suppress(HTTPError):
            member.request("POST", "/v1/topics/events/records", b"x" * 1_000_000)
            appended += 1

    alerts = "ZmeshDiskFillsUp", "ZmeshTopicsFillDisk", "ZmeshDiskFull"
    for alert in alerts:
        prometheus.fires(alert, append, instance="n1")
    assert "events" in member.zmesh("status", check=False)
    member.resize_disk("2g")
    prometheus.ends(*alerts)
    assert len(member.zmesh("log read events").split()) == appended
    assert_kept(member)


def flipped_bit(lab: Lab) -> None:
    n1, n2, n3 = lab.cluster("--scrub-interval=1s")
    write(n1)
    prometheus = Prometheus(lab, n1, n2, n3)
    flip_bit(n3)
    prometheus.fires("ZmeshDamaged", instance="n3", service="log0")
    n3.kill()
    run(ZMESH, "repair", n3.data, "--rejoin", "--apply")
    n3.start()
    n3.await_ready()
    prometheus.ends("ZmeshDamaged")
    assert_kept(n3)


def leaked_leases(lab: Lab) -> None:
    member = lab.single("--memory-max=128MiB")
    write(member)
    prometheus = Prometheus(lab, member)

    async def leak(count: int, clients: int = 100) -> None:
        async def client(session: aiohttp.ClientSession) -> None:
            for _ in range(count // clients):
                async with session.post(f"http://{member.http}/v1/leases?ttl=1h") as response:
                    assert response.ok, await response.text()

        async with aiohttp.ClientSession(headers=AUTHORIZATION) as session:
            await asyncio.gather(*(client(session) for _ in range(clients)))

    asyncio.run(leak(36_000))
    prometheus.fires("ZmeshStateFillsUp", instance="n1")
    assert "leases" in member.zmesh("status", check=False)
    member.restart("--memory-max=1GiB")
    prometheus.ends("ZmeshStateFillsUp")
    asyncio.run(leak(14_100))
    prometheus.fires("ZmeshManyLeases")
    assert len(member.zmesh("kv lease list --json").splitlines()) == 50_100
    assert_kept(member)


def full_store(lab: Lab) -> None:
    member = lab.single()
    member.zmesh("kv limits --bytes-max 1MiB --yes")
    prometheus = Prometheus(lab, member)
    count = fill_store(member, b"x" * 10_000)
    prometheus.fires("ZmeshStoreFillsUp")
    prometheus.fires("ZmeshStoreFull")
    member.zmesh("kv limits --bytes-max 2MiB")
    prometheus.ends("ZmeshStoreFillsUp", "ZmeshStoreFull")
    assert keys(member) == count


def evicting_store(lab: Lab) -> None:
    member = lab.single()
    member.zmesh("kv limits --bytes-max 1MiB --eviction expiring --yes")
    write(member)
    prometheus = Prometheus(lab, member)

    def cache(prefix: str) -> None:
        for index in range(20):
            member.request("PUT", f"/v1/keys/{prefix}/{index}?ttl=1h", b"x" * 100_000)

    cache("before")
    prometheus.fires("ZmeshEvictions")
    member.zmesh("kv limits --bytes-max 8MiB")
    count = keys(member)
    cache("after")
    prometheus.ends("ZmeshEvictions")
    assert keys(member) == count + 20
    assert_kept(member)


def long_script(lab: Lab) -> None:
    member = lab.single()
    client = lab.enter_context(redis.Redis(port=member.redis, socket_timeout=DEADLINE))
    client.config_set("work-limit", 1)
    prometheus = Prometheus(lab, member)
    client.rpush("jobs", *range(10_000))
    script = "redis.call('INCR', KEYS[1]) for i = 1, 110 do redis.call('LRANGE', KEYS[2], 0, -1) end"
    for _ in range(3):
        with pytest.raises(redis.ResponseError, match="work-limit"):
            client.eval(script, 2, "runs", "jobs")
    prometheus.fires("ZmeshRedisLimit")
    client.config_set("work-limit", 200)
    client.eval(script, 2, "runs", "jobs")
    prometheus.ends("ZmeshRedisLimit")
    assert client.get("runs") == b"1"


def read_only_backup_target(lab: Lab) -> None:
    target = lab.disk("backups")
    member = lab.single(f"--backup-target={target}", "--backup-interval=10s")
    write(member)
    prometheus = Prometheus(lab, member)
    eventually("a backup", lambda: prometheus.values("zmesh_backup_age_seconds < 10"))
    prometheus.ends("ZmeshBackupOverdue")
    eventually("a read-only target", lambda: not run("mount", "-o", "remount,ro", target, check=False))
    prometheus.fires("ZmeshBackupOverdue")
    assert "Read-only file system" in member.zmesh("status --all", check=False)
    run("mount", "-o", "remount,rw", target)
    member.zmesh("backup now")
    prometheus.ends("ZmeshBackupOverdue")


def paused_mirror(lab: Lab) -> None:
    source, standby = lab.single(), lab.single(number=2)
    mirror = lab.spawn("mirror", *standby.command(f"mirror --all --from {source.address}"))
    eventually("the first copy", lambda: "following" in standby.zmesh("mirror status", check=False))
    prometheus = Prometheus(lab, standby)
    mirror.send_signal(signal.SIGSTOP)
    write(source)
    prometheus.fires("ZmeshMirrorStopped")
    assert "no contact" in standby.zmesh("mirror status", check=False)
    prometheus.fires("ZmeshStandbyBehind", within=MINUTE + DEADLINE)
    mirror.send_signal(signal.SIGCONT)
    prometheus.ends("ZmeshMirrorStopped", "ZmeshStandbyBehind")
    standby.zmesh(f"mirror compare --from {source.address}")
    assert_kept(standby)


def unhandled_ticks(lab: Lab) -> None:
    n1, n2, n3 = lab.cluster()
    prometheus = Prometheus(lab, n1, n2, n3)

    def tick() -> None:
        for _ in range(5):
            n1.request("POST", "/v1/ticks/nobody.listens?to=n2", b"1")

    prometheus.fires("ZmeshLosses", tick, instance="n2", cause="unhandled_ticks")
    prometheus.ends("ZmeshLosses")


def slow_consumer(lab: Lab) -> None:
    member = lab.single()
    prometheus = Prometheus(lab, member)
    member.zmesh("log groups create events workers")
    records = [str(it) for it in range(10_100)]
    member.zmesh("log append events -", "\n".join(records))
    deliveries = "/v1/topics/events/groups/workers/deliveries?member=slow"
    [held] = json.loads(member.request("POST", deliveries))["records"]
    prometheus.fires("ZmeshGroupBehind", topic="events", group="workers")
    member.request("POST", held["delivery"])
    processed = member.zmesh("log consume events workers --until-empty --jobs 100").split()
    assert {held["value"], *processed} == set(records)
    prometheus.ends("ZmeshGroupBehind")


def busy_worker(lab: Lab) -> None:
    member = lab.single()
    prometheus = Prometheus(lab, member)
    member.zmesh("log groups create mails workers --ack-timeout 10m --session-timeout 10m")
    member.zmesh("log append mails -", "first\nsecond")
    deliveries = "/v1/topics/mails/groups/workers/deliveries?member=busy"
    [held] = json.loads(member.request("POST", deliveries))["records"]
    prometheus.fires("ZmeshJobsWaiting", within=MINUTE + DEADLINE, topic="mails", group="workers")
    member.request("POST", held["delivery"])
    [waited] = json.loads(member.request("POST", deliveries))["records"]
    assert waited["value"] == "second"
    prometheus.ends("ZmeshJobsWaiting")


def dead_jetstream_worker(lab: Lab) -> None:
    member = lab.single()
    prometheus = Prometheus(lab, member)
    processed = []

    async def work(js: JetStreamContext, count: int) -> None:
        worker = await js.pull_subscribe("jobs", "workers")
        for _ in range(count):
            [message] = await worker.fetch(timeout=DEADLINE)
            processed.append(message.data.decode())
            await message.ack_sync(DEADLINE)

    async def begin(js: JetStreamContext) -> None:
        await js.add_stream(name="JOBS", subjects=["jobs"])
        for record in RECORDS:
            await js.publish("jobs", record.encode())
        await work(js, 5)

    jetstream(member, begin)
    prometheus.fires("ZmeshNoConsumer", within=MINUTE + DEADLINE, group="workers")
    jetstream(member, lambda js: work(js, 1))
    prometheus.ends("ZmeshNoConsumer")
    jetstream(member, lambda js: work(js, len(RECORDS) - 6))
    assert processed == RECORDS


def overrun_consumer(lab: Lab) -> None:
    members = lab.cluster()

    async def create(js: JetStreamContext) -> None:
        await js.add_stream(name="EVENTS", subjects=["events"], max_msgs=5)
        await js.add_consumer("EVENTS", durable_name="workers")

    async def publish(js: JetStreamContext) -> None:
        for record in RECORDS:
            await js.publish("events", record.encode())

    async def raise_limit(js: JetStreamContext) -> None:
        await js.update_stream(name="EVENTS", subjects=["events"], max_msgs=100)
        await publish(js)
        assert (await js.consumer_info("EVENTS", "workers")).num_pending == 5 + len(RECORDS)

    jetstream(members[0], create)
    prometheus = Prometheus(lab, *members)
    jetstream(members[0], publish)
    prometheus.fires("ZmeshRecordsSkipped", group="workers")
    jetstream(members[0], raise_limit)
    prometheus.ends("ZmeshRecordsSkipped")
    assert prometheus.values("zmesh_group_skipped_records_total") == [len(RECORDS) - 5]


def full_queue(lab: Lab) -> None:
    member = lab.single()
    prometheus = Prometheus(lab, member)
    member.zmesh(f"log create jobs --records {len(RECORDS)}")
    member.zmesh("log queue enable jobs")
    member.zmesh("log groups create jobs workers")
    member.zmesh("log append jobs -", "\n".join(RECORDS))
    prometheus.fires("ZmeshQueueStopped", topic="jobs", reason="full")
    prometheus.fires("ZmeshNoConsumer", topic="jobs")
    assert "full" in member.zmesh("job list", check=False)
    member.zmesh("log groups pause jobs workers")
    prometheus.ends("ZmeshNoConsumer")
    member.zmesh("log groups resume jobs workers")
    assert consume(member, "jobs") == RECORDS
    prometheus.ends("ZmeshQueueStopped")


def failing_job(lab: Lab) -> None:
    member = lab.single()
    member.zmesh("log groups create jobs workers --tries-max 1")
    prometheus = Prometheus(lab, member)
    member.zmesh("log append jobs poison")
    member.zmesh("log consume jobs workers --until-empty -- false", check=False)
    prometheus.fires("ZmeshDeadLetters", topic="jobs", group="workers")
    member.zmesh("log groups requeue jobs workers --all")
    assert consume(member, "jobs") == ["poison"]
    prometheus.ends("ZmeshDeadLetters")


def missing_topic(lab: Lab) -> None:
    member = lab.single()
    prometheus = Prometheus(lab, member)
    member.zmesh("kv txn", json.dumps({"then": [{"append": "audit", "value": "placed", "existing": True}]}))
    prometheus.fires("ZmeshOutboxBlocked")
    assert "audit" in member.zmesh("kv outbox")
    member.zmesh("log create audit")
    prometheus.ends("ZmeshOutboxBlocked")
    assert member.zmesh("log read audit") == "placed"


def expiring_token(lab: Lab) -> None:
    member = lab.single()
    prometheus = Prometheus(lab, member)
    member.zmesh("access add billing")
    old = member.zmesh("access token issue billing --ttl 6d")
    prometheus.fires("ZmeshCredentialExpires", identity="billing")
    member.zmesh("access rotate billing --overlap 1h")
    prometheus.ends("ZmeshCredentialExpires")
    assert member.get("/v1/whoami", token=old)["name"] == "billing"


def moved_member(lab: Lab) -> None:
    member = Member(lab, 1, "--require-tokens")
    run(ZMESH, "init", "--id=n1", f"--data-dir={member.data}", f"--bind={member.address}", "--log-groups=1")
    member.credentials = str(member.data / "admin.token")
    member.start()
    member.await_ready()
    member.zmesh("token create --name billing --ttl never")
    member.zmesh("access grant billing read kept")
    write(member)
    prometheus = Prometheus(lab, member)
    member.port += 10
    member.restart()
    prometheus.fires("ZmeshTokenWithoutAddress", identity="billing")
    token = member.zmesh("access rotate billing --overlap 1h").split()[-1]
    as_holder = ["env", f"ZMESH_JOIN_TOKEN={token}"]
    assert run(*as_holder, ZMESH, "kv", "get", "kept", f"--timeout={DEADLINE}s") == "value"
    eventually("the alert to end", lambda: all(it.get("identity") != "billing" for it in prometheus.firing()))


def expiring_certificate(lab: Lab) -> None:
    certificate, key = lab.directory / "cert.pem", lab.directory / "key.pem"

    def issue(days: int) -> None:
        options = f"req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=n1 -days {days}"
        run("openssl", *options.split(), "-keyout", key, "-out", certificate)

    issue(8)
    member = lab.single(f"--redis-cert={certificate}", f"--redis-key={key}")
    prometheus = Prometheus(lab, member)
    issue(6)
    prometheus.fires("ZmeshCertificateExpires", port="redis")
    issue(90)
    prometheus.ends("ZmeshCertificateExpires")


Scenario = Callable[[Lab], None]

SCENARIOS: dict[str, Scenario] = {
    "ZmeshBackupOverdue": read_only_backup_target,
    "ZmeshCertificateExpires": expiring_certificate,
    "ZmeshClockSkew": wrong_clock,
    "ZmeshCredentialExpires": expiring_token,
    "ZmeshDamaged": flipped_bit,
    "ZmeshDeadLetters": failing_job,
    "ZmeshDiskFillsUp": growing_topic,
    "ZmeshDiskFull": growing_topic,
    "ZmeshElections": pausing_leaders,
    "ZmeshEvictions": evicting_store,
    "ZmeshGroupBehind": slow_consumer,
    "ZmeshJobsWaiting": busy_worker,
    "ZmeshLinkMissing": cut_link,
    "ZmeshLosses": unhandled_ticks,
    "ZmeshManyLeases": leaked_leases,
    "ZmeshMirrorStopped": paused_mirror,
    "ZmeshNoConsumer": dead_jetstream_worker,
    "ZmeshNoLeader": killed_members,
    "ZmeshNoTargets": vanished_targets,
    "ZmeshNodeDown": failing_disk,
    "ZmeshOutboxBlocked": missing_topic,
    "ZmeshQueueStopped": full_queue,
    "ZmeshRecordsSkipped": overrun_consumer,
    "ZmeshRedisLimit": long_script,
    "ZmeshReplicaStopped": incomplete_cluster,
    "ZmeshSlowDisk": slow_disk,
    "ZmeshStalled": slow_disk,
    "ZmeshStandbyBehind": paused_mirror,
    "ZmeshStateFillsUp": leaked_leases,
    "ZmeshStoreFillsUp": full_store,
    "ZmeshStoreFull": full_store,
    "ZmeshTokenWithoutAddress": moved_member,
    "ZmeshTopicsFillDisk": growing_topic,
    "ZmeshUnderReplicated": killed_members,
}


def test_every_alert_has_a_scenario() -> None:
    assert sorted(SCENARIOS) == sorted(it["alert"] for it in shipped_rules())


@pytest.mark.parametrize("scenario", list(dict.fromkeys(SCENARIOS.values())))
def test_scenario_raises_its_alerts(lab: Lab, scenario: Scenario) -> None:
    scenario(lab)
    assert fired() >= {alert for alert, it in SCENARIOS.items() if it is scenario}


def test_advice_helps_a_store_that_memory_limits(lab: Lab) -> None:
    member = lab.single("--memory-max=128MiB")
    prometheus = Prometheus(lab, member)
    count = fill_store(member, b"x" * 100_000)
    prometheus.fires("ZmeshStoreFull")
    assert "raise --memory-max" in member.zmesh("kv limits --bytes-max 4GiB", check=False)
    member.restart("--memory-max=1GiB")
    prometheus.ends("ZmeshStoreFull")
    assert keys(member) == count


def test_advice_helps_an_expiring_identity(lab: Lab) -> None:
    member = lab.single()
    prometheus = Prometheus(lab, member)
    member.zmesh("access add billing --ttl 6d")
    member.zmesh("access token issue billing")
    alert = prometheus.fires("ZmeshCredentialExpires", identity="billing", kind="account")
    assert "zmesh access add --ttl" in alert["next"]
    member.zmesh("access add billing --ttl 90d")
    prometheus.ends("ZmeshCredentialExpires")


def test_advice_finds_a_damaged_file(lab: Lab) -> None:
    member = lab.single("--scrub-interval=1s")
    write(member)
    prometheus = Prometheus(lab, member)
    flip_bit(member)
    advice = prometheus.fires("ZmeshDamaged")["next"]
    assert "zmesh status --all" in advice
    assert re.search("damaged|corrupt", member.zmesh("status --all", check=False))


def test_advice_on_lost_records_keeps_the_others(lab: Lab) -> None:
    member = lab.single()
    member.zmesh("log create events --records 5")
    member.zmesh("log groups create events workers")
    prometheus = Prometheus(lab, member)
    member.zmesh("log append events -", "\n".join(RECORDS))
    advice = prometheus.fires("ZmeshRecordsSkipped")["next"]
    assert consume(member, "events") == RECORDS[-5:]
    assert "zmesh log configure" in advice
    member.zmesh("log configure events --records 100 --yes")
    prometheus.ends("ZmeshRecordsSkipped")
    assert member.zmesh("log read events").split() == RECORDS[-5:], advice


def test_single_loss_of_records_raises_an_alert(lab: Lab) -> None:
    """A counter that first appears with the loss would never increase."""
    member = lab.single()
    member.zmesh("log groups create events workers")
    member.zmesh("log append events -", "\n".join(RECORDS))
    member.zmesh("log groups pause events workers")
    prometheus = Prometheus(lab, member)
    member.zmesh("log trim events --before 7 --yes")
    prometheus.fires("ZmeshRecordsSkipped", topic="events", group="workers")
    assert prometheus.values("zmesh_group_skipped_records_total") == [7]
