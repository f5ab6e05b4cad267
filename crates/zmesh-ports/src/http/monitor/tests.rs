//! Feeds the monitor with surveys, and checks which nodes and warnings it reports.

use serde_json::{Value, json};
use zmesh_commands::log::jobs::StopReason;

use super::roster::{Answer, Sighting};
use super::rules::RULES;
use super::*;
use crate::codec::Wire;
use crate::log::groups::{Counts, GroupOptions, GroupStatus};
use crate::log::{TopicOptions, TopicView};

/// What a survey finds: the status of member `a`, and one consumer group.
struct World {
    status: Value,
    lag: u64,
    dead: u64,
    skipped: u64,
    unattended: u64,
    seconds_waited: u64,
    stop: Option<StopReason>,
    has_mirror_stopped: bool,
    seconds_behind: u64,
}

/// Changes a healthy world at a step.
type Fault = fn(&mut World, u64);

fn healthy(step: u64) -> World {
    let replica = json!({
        "phase": "running", "role": "leader", "term": 1, "leader": "a", "last_index": 1,
        "commit": 1, "applied": 1, "voters": ["a"], "learners": [], "followers": [],
        "proposals_waiting": 0, "reads_waiting": 0, "has_room": true,
    });
    let mut buckets = [0; 18];
    buckets[11] = 100 * step;
    let status = json!({
        "node": "a", "incarnation": "1", "cluster": "c", "encrypted": true,
        "labels": { "_backup": "idle 1000 100 100 " },
        "uptime_seconds": 10 * step, "version": "1", "libzmq": "", "curve": true, "insecure": false,
        "replica": replica, "peers": [], "in_flight": 0, "received": 0, "sent": 0,
        "drops": { "expired": 9 * step }, "clock_skew_ms": -500,
        "disk_free_bytes": 10_000_000 - 1_000 * step,
        "store": { "bytes": 90, "bytes_max": 100, "leases": 50_000 },
        "latencies": { "sync": { "count": 100 * step, "seconds": 1, "buckets": buckets } },
    });
    World {
        status,
        lag: 20_000 - step,
        dead: 3,
        skipped: 2,
        unattended: 0,
        seconds_waited: 60,
        stop: None,
        has_mirror_stopped: false,
        seconds_behind: 60,
    }
}

fn sighting(status: &Value) -> Sighting {
    let report: crate::status::Overview = serde_json::from_str(&status.to_string()).unwrap();
    let node = report.status.node.clone();
    let labels = report.status.labels.clone();
    Sighting { node, labels, via: None, answer: Answer::Report(Box::new(report)) }
}

fn consumers(
    World { lag, dead, skipped, unattended, seconds_waited, stop, .. }: &World,
) -> crate::http::consumers::Consumers {
    let options = TopicOptions::default();
    let view = TopicView { id: 1, options, first: 0, next: 0, bytes: 0, timestamp: 0, cursors: 0 };
    let group = GroupStatus {
        name: "g".to_owned(),
        options: GroupOptions::default(),
        floor: 0,
        next: 0,
        lag: *lag,
        in_flight: 0,
        available: 0,
        delayed: 0,
        dead: *dead,
        members: 1,
        counts: Counts::default(),
    };
    let topics = vec![("t".to_owned(), view)];
    let groups = vec![("t".to_owned(), group)];
    let unattended = vec![("t".to_owned(), "g".to_owned(), *unattended)];
    let stop = stop.map(|it| Wire::from_bytes([&it.to_bytes()[..], &[0, 0]].concat().into()));
    let stops = Vec::from_iter(stop.map(|it| ("t".to_owned(), it.unwrap())));
    let lost = [(("t".to_owned(), "g".to_owned()), *skipped)].into();
    crate::http::consumers::Consumers {
        topics,
        groups,
        unattended,
        ages: vec![("t".to_owned(), "g".to_owned(), [Some(*seconds_waited), None])],
        lost,
        stops,
        ..Default::default()
    }
}

fn at(step: u64) -> Time {
    Time::from_start(Duration::from_secs(10 * step))
}

/// Returns the warnings after 12 minutes of `fault`.
fn warnings(fault: Fault) -> Vec<Value> {
    let mut state = State::default();
    for step in 0..=72 {
        let mut world = healthy(step);
        fault(&mut world, step);
        state.roster.update(at(step), vec![sighting(&world.status)]);
        state.lags.update(at(step), consumers(&world));
        let has_stopped = world.has_mirror_stopped;
        let behind = Duration::from_secs(world.seconds_behind);
        let mirror = conditions::MirrorFact { has_stopped, silent: behind, behind: Some(behind) };
        state.mirrors = vec![mirror];
        state.check(at(step), 1_600);
        state.record(at(step));
    }
    state.warnings.to_json(at(72), |_| true).as_array().unwrap().clone()
}

/// A healthy world is at the threshold of each rule, and each fault is just beyond it.
#[test]
fn every_rule_warns_about_its_fault_and_no_other() {
    assert_eq!(warnings(|_, _| {}), [] as [Value; 0]);
    let faults: &[(&str, Fault)] = &[
        ("NodeDown", |it, _| it.status["replica"]["voters"] = json!(["a", "b"])),
        ("NoLeader", |it, _| it.status["replica"]["leader"] = Value::Null),
        ("ReplicaStopped", |it, _| it.status["replica"] = json!({ "phase": "doubtful" })),
        ("Stalled", |it, _| it.status["stalled_replicas"] = json!(["kv", "log0"])),
        ("UnderReplicated", |it, _| it.status["replica"]["under_replicated"] = json!(true)),
        ("Elections", |it, step| it.status["replica"]["term"] = json!(step / 12)),
        ("DiskFull", |it, _| {
            it.status["replica"]["has_room"] = json!(false);
            it.status["log"] = json!([it.status["replica"]]);
        }),
        ("DiskFillsUp", |it, step| it.status["disk_free_bytes"] = json!(8_000_000 - 1_000 * step)),
        ("StoreFull", |it, _| it.status["store"]["is_full"] = json!(true)),
        ("StoreFillsUp", |it, _| it.status["store"]["bytes"] = json!(91)),
        ("Evictions", |it, step| it.status["store"]["evicted"] = json!(step.min(1))),
        ("RedisLimit", |it, step| it.status["store"]["redis_limited"] = json!(step.min(3))),
        ("TopicsFillDisk", |it, _| {
            it.status["resources"] = json!({"topic_bytes": 900, "disk_spare_bytes": 100})
        }),
        ("StateFillsUp", |it, _| {
            it.status["resources"] = json!({"other_bytes": 900, "other_bytes_max": 1_000})
        }),
        ("ManyLeases", |it, _| it.status["store"]["leases"] = json!(50_001)),
        ("ClockSkew", |it, _| it.status["clock_skew_ms"] = json!(-501)),
        ("SlowDisk", |it, step| it.status["latencies"]["sync"]["buckets"][12] = json!(2 * step)),
        ("Damaged", |it, _| it.status["replica"]["damage"] = json!("segment 7")),
        ("BackupOverdue", |it, _| it.status["labels"]["_backup"] = json!("idle 1000 99 99 ")),
        ("MirrorStopped", |it, _| it.has_mirror_stopped = true),
        ("StandbyBehind", |it, _| it.seconds_behind = 61),
        ("Losses", |it, step| it.status["drops"]["expired"] = json!(11 * step)),
        ("GroupBehind", |it, _| it.lag = 10_001),
        ("NoConsumer", |it, _| it.unattended = 1),
        ("JobsWaiting", |it, _| it.seconds_waited = 61),
        ("QueueStopped", |it, _| it.stop = Some(StopReason::Memory)),
        ("DeadLetters", |it, step| it.dead += step.min(1)),
        ("RecordsSkipped", |it, step| it.skipped += step.min(1)),
        ("LinkMissing", |it, _| it.status["unlinked_members"] = json!(["a"])),
        ("OutboxBlocked", |it, _| it.status["store"]["outbox_blocked_topics"] = json!(1)),
        ("CredentialExpires", |it, _| {
            let token = json!({ "seconds": 9, "identity": "x", "kind": "join token", "id": "1" });
            it.status["expiring_credentials"] = json!([token]);
        }),
        ("TokenWithoutAddress", |it, _| {
            it.status["stale_tokens"] = json!([{ "addresses": 0, "identity": "x", "id": "1" }]);
        }),
        ("CertificateExpires", |it, _| {
            it.status["certificates"] = json!([{ "port": "http", "seconds": 9 }]);
        }),
    ];
    for rule in RULES.iter().filter(|rule| rule.alert != "ZmeshNoTargets") {
        let fault = faults.iter().find(|(name, _)| rule.alert == format!("Zmesh{name}"));
        let found = warnings(fault.unwrap_or_else(|| panic!("{} has no test", rule.alert)).1);
        assert_eq!(Vec::from_iter(found.iter().map(|it| &it["alert"])), [rule.alert]);
        assert!(!found[0]["summary"].to_string().contains("{{"), "{found:?}");
    }
}

#[test]
fn a_warning_is_pending_until_its_rule_would_fire() {
    let found = warnings(|it, _| (it.lag, it.status["store"]["bytes"]) = (12_000, json!(95)));
    let states = found.iter().map(|it| json!([it["alert"], it["seconds"], it["is_firing"]]));
    let expected = json!([["ZmeshStoreFillsUp", 720, true], ["ZmeshGroupBehind", 720, false]]);
    assert_eq!(states.collect::<Value>(), expected);
}

#[test]
fn a_dead_member_stays_listed_until_it_is_removed_and_a_service_for_an_hour() {
    let named = |name: &str, served: &[&str]| {
        let mut status = healthy(0).status;
        status["node"] = json!(name);
        status["served"] = json!(served);
        status["replica"] = Value::Null;
        sighting(&status)
    };
    let mut member = healthy(0).status;
    member["replica"]["voters"] = json!(["a", "b"]);
    let mut roster = NodeRoster::default();
    let mut listed = |step, sightings| {
        roster.update(at(step), sightings);
        Vec::from_iter(roster.nodes().map(|it| it.node.as_str())).join(" ")
    };
    let all = vec![sighting(&member), named("caller", &[]), named("service", &["x"])];
    assert_eq!(listed(0, all), "a b caller service");
    assert_eq!(listed(359, vec![sighting(&member)]), "a b service");
    assert_eq!(listed(360, vec![]), "a b");
    assert_eq!(listed(361, vec![sighting(&healthy(361).status)]), "a");
}
