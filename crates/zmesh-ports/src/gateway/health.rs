//! Probes: whether the node lives, and whether it can do its work.
//!
//! A node that waits for a quorum, a peer or a disk is alive: to start it anew would help nobody, and with three of
//! them at once would end what is left. So `livez` fails only if a replica has stopped for good; and a node that does
//! not answer at all is not alive either. `readyz` fails as long as work sent here would fail.
//!
//! Pure.

use serde::Serialize;

use crate::log::service;
use crate::replica::Role;
use crate::status::{ReplicaStatus, Status};

/// One thing that was looked at.
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
pub(super) struct Check {
    name: &'static str,
    ok: bool,
    reason: String,
}

/// The answer to a probe.
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
pub(super) struct Health {
    pub(super) ok: bool,
    checks: Vec<Check>,
}

impl Health {
    fn new(checks: Vec<Check>) -> Self {
        Self { ok: checks.iter().all(|check| check.ok), checks }
    }

    /// As text, one line for each check.
    pub(super) fn to_text(&self) -> String {
        let line = |check: &Check| {
            let Check { name, ok, reason } = check;
            format!("[{}] {name}: {reason}\n", if *ok { '+' } else { '-' })
        };
        let end = if self.ok { "ok\n" } else { "not ok\n" };
        self.checks.iter().map(line).chain([end.to_owned()]).collect()
    }
}

/// Whether the node lives.
pub(super) fn live(status: &Status) -> Health {
    let check = |(name, replica): (&'static str, &ReplicaStatus)| {
        if let ReplicaStatus::Stopped(stopped) = replica {
            Check { name, ok: false, reason: format!("has stopped: {}", stopped.reason) }
        } else {
            Check { name, ok: true, reason: "runs".to_owned() }
        }
    };
    Health::new(std::iter::once(node()).chain(replicas(status).map(check)).collect())
}

/// Whether the node can do its work.
pub(super) fn ready(status: &Status) -> Health {
    let check = |(name, replica): (&'static str, &ReplicaStatus)| {
        let (ok, reason) = readiness(replica);
        Check { name, ok, reason }
    };
    Health::new(std::iter::once(node()).chain(replicas(status).map(check)).collect())
}

fn node() -> Check {
    Check { name: "node", ok: true, reason: "answers".to_owned() }
}

fn replicas(status: &Status) -> impl Iterator<Item = (&'static str, &ReplicaStatus)> {
    let groups = status.log.iter().zip(0..).map(|(group, number)| (service(number), group));
    status.replica.iter().map(|store| (crate::kv::SERVICE, store)).chain(groups)
}

fn readiness(replica: &ReplicaStatus) -> (bool, String) {
    match replica {
        ReplicaStatus::Doubtful => {
            let reason = "may have lost writes, and waits until the others have a leader";
            (false, reason.to_owned())
        }
        ReplicaStatus::Forming { missing } if missing.is_empty() => {
            (false, "waits for a cluster to join".to_owned())
        }
        ReplicaStatus::Forming { missing } => {
            let missing: Vec<_> = missing.iter().map(crate::id::NodeId::as_str).collect();
            (false, format!("waits for the other members: {}", missing.join(", ")))
        }
        ReplicaStatus::Running(running) if !running.has_room => {
            // Reads need this node as much as ever.
            (true, "its disk is full: reads go on, writes are refused".to_owned())
        }
        ReplicaStatus::Running(running) => match &running.leader {
            None => (false, "has no leader: more than half of the members must be up".to_owned()),
            Some(_) if running.role == Role::Leader => (true, "leads".to_owned()),
            Some(leader) => (true, format!("follows {leader}")),
        },
        ReplicaStatus::Stopped(stopped) => (false, format!("has stopped: {}", stopped.reason)),
    }
}
