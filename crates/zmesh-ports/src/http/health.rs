//! Liveness and readiness probes.
//!
//! A node that is waiting for a quorum, a peer or a disk counts as alive. Restarting it would not
//! help, and restarting all such nodes concurrently would take down the whole cluster. So `livez`
//! fails only if a replica has stopped permanently, or if the node does not respond at all.
//! `readyz` fails while a replica has no leader, is stalled, or has not caught up.
//!
//! Pure.

use serde::Serialize;
use zmesh_base::member::Role;

use crate::id::NodeId;
use crate::kv::Usage;
use crate::status::{Overview, ReplicaStatus, Status};

/// The result of one check.
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
pub(super) struct HealthCheck {
    name: &'static str,
    ok: bool,
    reason: String,
}

/// The response to a probe.
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
pub(super) struct Health {
    pub(super) ok: bool,
    checks: Vec<HealthCheck>,
}

impl Health {
    fn new(checks: Vec<HealthCheck>) -> Self {
        Self { ok: checks.iter().all(|check| check.ok), checks }
    }

    /// Describes the first check that has failed.
    pub(super) fn failure(&self) -> Option<String> {
        self.checks.iter().find(|it| !it.ok).map(|it| format!("{}: {}", it.name, it.reason))
    }

    /// Formats the result as text, one line per check.
    pub(super) fn to_text(&self) -> String {
        let line = |check: &HealthCheck| {
            let HealthCheck { name, ok, reason } = check;
            format!("[{}] {name}: {reason}\n", if *ok { '+' } else { '-' })
        };
        let end = if self.ok { "ok\n" } else { "not ok\n" };
        self.checks.iter().map(line).chain([end.to_owned()]).collect()
    }
}

/// Runs the liveness checks.
pub(super) fn live(status: &Status) -> Health {
    let check = |(name, replica): (&'static str, &ReplicaStatus)| {
        if let ReplicaStatus::Stopped(stopped) = replica {
            HealthCheck { name, ok: false, reason: format!("stopped: {}", stopped.reason) }
        } else {
            HealthCheck { name, ok: true, reason: "running".to_owned() }
        }
    };
    Health::new(std::iter::once(node()).chain(replicas(status).map(check)).collect())
}

/// Runs the readiness checks. `usage` is that of the node's store replica.
pub(super) fn ready(overview: &Overview, usage: Option<&Usage>) -> Health {
    let Overview { status, stalled_replicas, lagging_replicas, .. } = overview;
    let check = |(name, replica): (&'static str, &ReplicaStatus)| {
        let (ok, reason) = if stalled_replicas.iter().any(|it| it == name) {
            (false, "stalled: its disk or its thread does not respond".to_owned())
        } else if lagging_replicas.iter().any(|it| it == name) {
            (false, "catching up with the leader".to_owned())
        } else {
            readiness(replica, status)
        };
        HealthCheck { name, ok, reason }
    };
    let checks = std::iter::once(node()).chain(replicas(status).map(check));
    Health::new(checks.chain(usage.filter(|it| it.is_full).map(full)).collect())
}

/// Reports a full store. The check passes, because the deletes that free space must reach the node.
fn full(usage: &Usage) -> HealthCheck {
    let bytes = usage.state.bytes;
    let limit = usage.state.limits.bytes_max;
    let reason = format!(
        "full ({bytes} of {limit} bytes): writes that need space are rejected; reads, deletes, \
         locks and leases continue"
    );
    HealthCheck { name: "store", ok: true, reason }
}

fn node() -> HealthCheck {
    HealthCheck { name: "node", ok: true, reason: "responding".to_owned() }
}

fn replicas(status: &Status) -> impl Iterator<Item = (&'static str, &ReplicaStatus)> {
    status.replicas().map(|(service, replica)| (service.name(), replica))
}

fn readiness(replica: &ReplicaStatus, status: &Status) -> (bool, String) {
    match replica {
        ReplicaStatus::Doubtful => {
            let reason = "may have lost writes; waiting for the other members to elect a leader";
            (false, reason.to_owned())
        }
        ReplicaStatus::Forming { missing } if missing.is_empty() => {
            (false, "waiting for a cluster to join".to_owned())
        }
        ReplicaStatus::Forming { missing } => {
            let missing: Vec<_> = missing.iter().map(NodeId::as_str).collect();
            (false, format!("waiting for the other members: {}", missing.join(", ")))
        }
        ReplicaStatus::Running(running) if !running.has_room => {
            // The node is still needed to serve reads.
            (true, "disk full: reads continue, writes are rejected".to_owned())
        }
        ReplicaStatus::Running(running) => match &running.leader {
            None => {
                let peers = status.peers.iter().map(|peer| &peer.node);
                let linked: Vec<_> = peers.chain([&status.node]).collect();
                (false, why_no_leader(&running.voters, &linked))
            }
            Some(_) if running.role == Role::Leader => (true, "leader".to_owned()),
            Some(leader) => (true, format!("following {leader}")),
        },
        ReplicaStatus::Stopped(stopped) => (false, format!("stopped: {}", stopped.reason)),
    }
}

/// Explains why a replica knows no leader. `linked` includes its own node.
fn why_no_leader(voters: &[NodeId], linked: &[&NodeId]) -> String {
    let unlinked = voters.iter().filter(|voter| !linked.contains(voter));
    let unlinked: Vec<_> = unlinked.map(NodeId::as_str).collect();
    let cause = if unlinked.len() * 2 < voters.len() {
        "this member does not hear from a leader, or an election is in progress"
    } else {
        "a majority of the members must be up and linked to this one"
    };
    if unlinked.is_empty() {
        format!("no leader: {cause}")
    } else {
        format!("no leader: {cause}; no link to {}", unlinked.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn majority_is_blamed_only_if_it_is_not_linked() {
        let voters = ["a", "b", "c"].map(|id| id.parse::<NodeId>().unwrap());
        let cut_off = why_no_leader(&voters, &[&voters[0], &voters[1]]);
        assert!(!cut_off.contains("majority") && cut_off.ends_with("no link to c"), "{cut_off}");
        let isolated = why_no_leader(&voters, &[&voters[0]]);
        assert!(isolated.contains("majority") && isolated.ends_with("to b, c"), "{isolated}");
    }
}
