//! The conditions of the [alert rules](super::rules), evaluated on the surveys and their history.
//!
//! Pure. Each function mirrors the PromQL expression of the rule with its name.

use std::time::Duration;

use zmesh_base::{SmallMap, SmallSet};

use super::figures::{LOST, TERM};
use super::history::{FigureHistory, SeriesSubject};
use super::lags::Lags;
use super::roster::{NodeRoster, Presence};
use crate::id::NodeId;
use crate::status::{Overview, ReplicaStatus, Running, StoreStatus};

/// The seconds of history that are needed to predict a full disk.
const TREND_SECONDS_MIN: f64 = 600.0;

/// The labels of an alert, such as `instance`, `service` and `topic`.
pub(super) type AlertLabels = SmallMap<&'static str, String>;

/// What the conditions are evaluated on.
#[derive(Clone, Copy, Debug)]
pub(super) struct Facts<'a> {
    pub(super) roster: &'a NodeRoster,
    pub(super) lags: &'a Lags,
    pub(super) mirrors: &'a [MirrorFact],
    pub(super) history: &'a FigureHistory,
    /// The wall clock, in milliseconds since the Unix epoch.
    pub(super) unix_ms: u64,
}

/// A mirror whose target is this cluster.
#[derive(Debug)]
pub(super) struct MirrorFact {
    pub(super) has_stopped: bool,
    /// The time since its last report.
    pub(super) silent: Duration,
    /// How far a standby is behind its source.
    pub(super) behind: Option<Duration>,
}

/// One case in which a condition holds.
#[derive(Debug)]
pub(super) struct Finding {
    pub(super) labels: AlertLabels,
    /// The value of the expression, if the rule's summary quotes it.
    pub(super) value: String,
    /// What is known beyond the summary; may be empty.
    pub(super) detail: String,
}

impl Finding {
    fn new(labels: &[(&'static str, &str)], detail: impl Into<String>) -> Self {
        let labels = labels.iter().map(|(name, value)| (*name, (*value).to_owned())).collect();
        Self { labels, value: String::new(), detail: detail.into() }
    }

    fn of_node(node: &NodeId, detail: impl Into<String>) -> Self {
        Self::new(&[("instance", node.as_str())], detail)
    }

    fn of_replica(node: &NodeId, service: &str, detail: String) -> Self {
        Self::new(&[("instance", node.as_str()), ("service", service)], detail)
    }
}

pub(super) fn node_down(facts: &Facts<'_>) -> Vec<Finding> {
    let members = facts.roster.nodes().filter(|it| it.is_member);
    let down = members.filter_map(|it| match it.presence {
        Presence::Gone => Some(Finding::of_node(&it.node, "this node has no link to it")),
        Presence::Silent => Some(Finding::of_node(&it.node, "it is linked, but does not respond")),
        Presence::Up => None,
    });
    down.collect()
}

/// A gateway always finds its own node. The console itself reports a gateway that it cannot reach.
pub(super) fn no_targets(_: &Facts<'_>) -> Vec<Finding> {
    Vec::new()
}

pub(super) fn no_leader(facts: &Facts<'_>) -> Vec<Finding> {
    let services = |has_leader: bool| -> SmallSet<_> {
        let running = facts.roster.running().filter(|(.., it)| it.leader.is_some() == has_leader);
        running.map(|(_, service, _)| service).collect()
    };
    let finding = |service: &&str| Finding::new(&[("service", service)], "");
    services(false).difference(&services(true)).map(finding).collect()
}

pub(super) fn replica_stopped(facts: &Facts<'_>) -> Vec<Finding> {
    let stopped = facts.roster.replicas().filter_map(|(node, service, replica)| {
        let detail = match replica {
            ReplicaStatus::Doubtful => "it may have lost writes, and waits for a leader".to_owned(),
            ReplicaStatus::Forming { .. } => "it waits for the other members".to_owned(),
            ReplicaStatus::Running(_) => return None,
            ReplicaStatus::Stopped(stopped) => stopped.reason.clone(),
        };
        Some(Finding::of_replica(node, service, detail))
    });
    stopped.collect()
}

pub(super) fn stalled(facts: &Facts<'_>) -> Vec<Finding> {
    of_nodes(facts, |report, _| {
        (!report.stalled_replicas.is_empty()).then(|| report.stalled_replicas.join(", "))
    })
}

pub(super) fn under_replicated(facts: &Facts<'_>) -> Vec<Finding> {
    of_replicas(facts, |it| {
        let behind = it.voters.iter().filter(|voter| !it.in_sync.contains(voter));
        let behind = Vec::from_iter(behind.map(NodeId::as_str));
        it.under_replicated.then(|| format!("not in sync: {}", behind.join(", ")))
    })
}

pub(super) fn elections(facts: &Facts<'_>) -> Vec<Finding> {
    let totals = facts.roster.totals();
    let frequent = totals.iter().filter_map(|(name, term)| {
        let service = name.strip_prefix(TERM)?;
        let count = term - facts.history.window(&SeriesSubject::Mesh, name, 15).oldest()?;
        let detail = format!("{count} elections in 15 minutes");
        (count > 5.0).then(|| Finding::new(&[("service", service)], detail))
    });
    frequent.collect()
}

/// The replicas of a node share its disk, so they give one finding.
pub(super) fn disk_full(facts: &Facts<'_>) -> Vec<Finding> {
    of_nodes(facts, |report, _| {
        let mut running = report.status.services().filter_map(|(_, it)| it.running());
        running.any(|it| !it.has_room).then(String::new)
    })
}

/// The trend is that of the last hour, which is all that the history has.
pub(super) fn disk_fills_up(facts: &Facts<'_>) -> Vec<Finding> {
    of_nodes(facts, |report, subject| {
        let free = report.disk_free_bytes? as f64;
        let window = facts.history.window(subject, "disk_free_bytes", 60);
        let hourly = -window.slope() * 3_600.0;
        (window.seconds() >= TREND_SECONDS_MIN && free < 24.0 * hourly)
            .then(|| format!("about {:.1} hours are left", free / hourly))
    })
}

pub(super) fn topics_fill_disk(facts: &Facts<'_>) -> Vec<Finding> {
    of_nodes(facts, |report, _| {
        let topics =
            &report.resources.as_ref().filter(|it| it.is_disk_filling_up())?.growing_topics;
        let names = Vec::from_iter(topics.keys().map(String::as_str)).join(", ");
        Some(if names.is_empty() { names } else { format!("without a retention limit: {names}") })
    })
}

pub(super) fn state_fills_up(facts: &Facts<'_>) -> Vec<Finding> {
    of_nodes(facts, |report, _| {
        let resources = report.resources.as_ref().filter(|it| it.is_memory_filling_up())?;
        Some(format!("{} of {} bytes", resources.other_bytes, resources.other_bytes_max))
    })
}

pub(super) fn store_full(facts: &Facts<'_>) -> Vec<Finding> {
    of_store(facts, |it| it.is_full.then(|| format!("{} of {} bytes", it.bytes, it.bytes_max)))
}

pub(super) fn store_fills_up(facts: &Facts<'_>) -> Vec<Finding> {
    of_store(facts, |it| {
        let share = it.bytes as f64 / it.bytes_max as f64;
        (share > 0.9).then(|| format!("{} of {} bytes", it.bytes, it.bytes_max))
    })
}

pub(super) fn evictions(facts: &Facts<'_>) -> Vec<Finding> {
    let evicts = facts.history.window(&SeriesSubject::Mesh, "evictions", 15).mean() > 0.0;
    Vec::from_iter(evicts.then(|| Finding::new(&[], "")))
}

pub(super) fn redis_limit(facts: &Facts<'_>) -> Vec<Finding> {
    let is_hit = facts.roster.reports().any(|report| {
        let node = SeriesSubject::Node(report.status.node.to_string());
        let rates = facts.history.window(&node, "redis_limited", 15);
        rates.mean() * rates.seconds() > 2.5
    });
    Vec::from_iter(is_hit.then(|| Finding::new(&[], "")))
}

pub(super) fn many_leases(facts: &Facts<'_>) -> Vec<Finding> {
    of_store(facts, |it| (it.leases > 50_000).then(|| format!("{} leases", it.leases)))
}

pub(super) fn clock_skew(facts: &Facts<'_>) -> Vec<Finding> {
    of_nodes(facts, |report, _| {
        report.clock_skew_ms.filter(|ms| ms.unsigned_abs() > 500).map(|ms| format!("{ms:+} ms"))
    })
}

/// The 99th percentile is above a bucket's limit if more than 1% of the syncs are.
pub(super) fn slow_disk(facts: &Facts<'_>) -> Vec<Finding> {
    let mut slow = of_nodes(facts, |_, subject| {
        let mean = |name| facts.history.window(subject, name, 5).mean();
        let share = mean("slow_syncs") / mean("syncs");
        (share > 0.01).then(|| format!("{:.0}% of the syncs of 5 minutes", 100.0 * share))
    });
    slow.iter_mut().for_each(|it| it.value = "above 250ms".to_owned());
    slow
}

pub(super) fn damaged(facts: &Facts<'_>) -> Vec<Finding> {
    of_replicas(facts, |it| {
        let diverged = it.divergence.as_ref().map(|it| format!("diverged by index {}", it.index));
        it.damage.as_deref().map(str::to_owned).or(diverged)
    })
}

pub(super) fn backup_overdue(facts: &Facts<'_>) -> Vec<Finding> {
    let members = facts.roster.nodes().filter(|it| it.is_member && it.presence == Presence::Up);
    let states = Vec::from_iter(members.filter_map(|it| it.backup.as_ref()));
    let is_overdue = !states.is_empty() && states.iter().all(|it| it.is_overdue(facts.unix_ms));
    let error = states.iter().find_map(|it| it.error.as_deref()).unwrap_or_default();
    Vec::from_iter(is_overdue.then(|| Finding::new(&[], error)))
}

pub(super) fn mirror_stopped(facts: &Facts<'_>) -> Vec<Finding> {
    let silent =
        facts.mirrors.iter().filter(|it| it.has_stopped).map(|it| it.silent.as_secs()).max();
    Vec::from_iter(silent.map(|it| Finding::new(&[], format!("last contact {it} s ago"))))
}

pub(super) fn standby_behind(facts: &Facts<'_>) -> Vec<Finding> {
    let behind = facts.mirrors.iter().filter_map(|it| Some(it.behind?.as_secs())).min();
    let finding = |seconds| Finding { value: format!("{seconds}s"), ..Finding::new(&[], "") };
    Vec::from_iter(behind.filter(|seconds| *seconds > 60).map(finding))
}

pub(super) fn losses(facts: &Facts<'_>) -> Vec<Finding> {
    let mut found = Vec::new();
    for Overview { status, .. } in facts.roster.reports() {
        let subject = SeriesSubject::Node(status.node.to_string());
        for cause in status.drops.keys() {
            // A cause has a series from its first loss, so count the time before it as no loss.
            let window = facts.history.window(&subject, &format!("{LOST}{cause}"), 5);
            let rate = window.mean() * window.seconds() / 300.0;
            if rate > 1.0 {
                let labels = [("instance", status.node.as_str()), ("cause", cause.as_str())];
                found.push(Finding::new(&labels, format!("{rate:.0} per second")));
            }
        }
    }
    found
}

pub(super) fn group_behind(facts: &Facts<'_>) -> Vec<Finding> {
    let behind = facts.lags.groups().filter(|(topic, group)| {
        group.status.lag > 10_000
            && facts.history.window(&group.subject(topic), "lag", 15).slope() >= 0.0
    });
    let behind = behind.map(|(topic, group)| {
        let it = &group.status;
        let detail = format!("lag: {} records; consumers: {}", it.lag, it.members);
        Finding::new(&[("topic", topic), ("group", it.name.as_str())], detail)
    });
    behind.collect()
}

pub(super) fn no_consumer(facts: &Facts<'_>) -> Vec<Finding> {
    let waiting = facts.lags.unattended.iter().filter(|(.., jobs)| *jobs > 0);
    let found = waiting.map(|(topic, group, jobs)| match group.as_str() {
        "" => Finding::new(&[("topic", topic)], format!("{jobs} with no consumer group")),
        group => Finding::new(&[("topic", topic), ("group", group)], format!("{jobs} in {group}")),
    });
    found.collect()
}

pub(super) fn jobs_waiting(facts: &Facts<'_>) -> Vec<Finding> {
    let attended = facts.lags.groups().filter(|(_, group)| group.status.members > 0);
    let attended =
        SmallSet::from_iter(attended.map(|(topic, it)| (topic, it.status.name.as_str())));
    let found = facts.lags.ages.iter().filter_map(|(topic, group, [waiting, _])| {
        let seconds = waiting.filter(|it| *it > 60 && attended.contains(&(&**topic, &**group)))?;
        let detail = format!("the oldest has waited for {seconds} s");
        Some(Finding::new(&[("topic", topic), ("group", group)], detail))
    });
    found.collect()
}

pub(super) fn queue_stopped(facts: &Facts<'_>) -> Vec<Finding> {
    let stops = facts.lags.stops.iter();
    stops
        .map(|(topic, it)| {
            Finding::new(&[("topic", topic), ("reason", it.reason.name())], it.to_string())
        })
        .collect()
}

pub(super) fn dead_letters(facts: &Facts<'_>) -> Vec<Finding> {
    groups_with_more(facts, "dead")
}

pub(super) fn records_skipped(facts: &Facts<'_>) -> Vec<Finding> {
    groups_with_more(facts, "skipped")
}

pub(super) fn link_missing(facts: &Facts<'_>) -> Vec<Finding> {
    let is_up = |member: &&NodeId| facts.roster.reports().any(|it| it.status.node == **member);
    let missing = facts.roster.reports().flat_map(|report| {
        report.unlinked_members.iter().filter(is_up).map(|member| {
            Finding::new(
                &[("instance", report.status.node.as_str()), ("member", member.as_str())],
                "",
            )
        })
    });
    missing.collect()
}

pub(super) fn outbox_blocked(facts: &Facts<'_>) -> Vec<Finding> {
    of_store(facts, |it| {
        (it.outbox_blocked_topics > 0).then(|| format!("{} records wait", it.outbox_records))
    })
}

pub(super) fn credential_expires(facts: &Facts<'_>) -> Vec<Finding> {
    let mut soonest = SmallMap::new();
    for credential in facts.roster.reports().flat_map(|it| &it.expiring_credentials) {
        soonest.entry((&credential.identity, &credential.kind)).or_insert(credential);
    }
    let found = soonest.into_values().map(|it| Finding {
        value: it.time_left(),
        ..Finding::new(
            &[("identity", it.identity.as_str()), ("kind", &it.kind)],
            it.id.clone().unwrap_or_default(),
        )
    });
    found.collect()
}

pub(super) fn token_without_address(facts: &Facts<'_>) -> Vec<Finding> {
    let tokens = facts.roster.reports().flat_map(|it| &it.stale_tokens);
    let ids = tokens.filter(|it| it.addresses == 0).map(|it| (it.identity.as_str(), &it.id));
    let found = SmallMap::from_iter(ids).into_iter();
    found.map(|(identity, id)| Finding::new(&[("identity", identity)], id.clone())).collect()
}

pub(super) fn certificate_expires(facts: &Facts<'_>) -> Vec<Finding> {
    let found = facts.roster.reports().flat_map(|report| {
        report.certificates.iter().filter(|it| it.is_expiring()).map(|it| Finding {
            value: it.time_left(),
            ..Finding::new(&[("instance", report.status.node.as_str()), ("port", &it.port)], "")
        })
    });
    found.collect()
}

/// Finds the consumer groups of which a figure has grown.
fn groups_with_more(facts: &Facts<'_>, figure: &str) -> Vec<Finding> {
    let failing = facts.lags.groups().filter_map(|(topic, group)| {
        let before = facts.history.window(&group.subject(topic), figure, 15).oldest()?;
        let new = group.figures.get(figure)? - before;
        let labels = [("topic", topic), ("group", group.status.name.as_str())];
        (new > 0.0).then(|| Finding::new(&labels, format!("{new} in 15 minutes")))
    });
    failing.collect()
}

/// Finds the nodes for which `detail` returns something.
fn of_nodes(
    facts: &Facts<'_>,
    detail: impl Fn(&Overview, &SeriesSubject) -> Option<String>,
) -> Vec<Finding> {
    let found = facts.roster.reports().filter_map(|report| {
        let node = &report.status.node;
        Some(Finding::of_node(node, detail(report, &SeriesSubject::Node(node.to_string()))?))
    });
    found.collect()
}

/// Finds the running replicas for which `detail` returns something.
fn of_replicas(facts: &Facts<'_>, detail: impl Fn(&Running) -> Option<String>) -> Vec<Finding> {
    let found = facts.roster.running().filter_map(|(node, service, replica)| {
        Some(Finding::of_replica(node, service, detail(replica)?))
    });
    found.collect()
}

/// Finds the store, if `detail` returns something for any of its replicas.
fn of_store(facts: &Facts<'_>, detail: impl Fn(&StoreStatus) -> Option<String>) -> Vec<Finding> {
    let detail = facts.roster.reports().find_map(|report| detail(report.store.as_ref()?));
    Vec::from_iter(detail.map(|detail| Finding::new(&[], detail)))
}
