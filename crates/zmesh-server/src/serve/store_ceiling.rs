//! Shell: Keeps the store within the memory of its smallest member.
//!
//! Every member announces what it can hold, and the leader writes the lowest value to the log as
//! the store's [`Ceiling`]. Nothing is written while the store's limits fit anyway. Tiny rows take
//! more memory than the limits count, so the ceiling sinks as the store fills with them.

use std::time::Duration;

use tokio::time::sleep;
use zmesh_client::kv::Kv;
use zmesh_commands::internals::*;
use zmesh_commands::kv::command::ceiling::Ceiling;
use zmesh_commands::kv::table::{GetState, GetUsage, SetCeiling};
use zmesh_commands::kv::{Limits, State, Usage};
use zmesh_member::Replica;
use zmesh_member::internals::*;
use zmesh_member::leader_task::{Leader, LeaderTask, TaskError, spawn_leader_task};
use zmesh_mesh::internals::*;
use zmesh_node::Node;
use zmesh_protocol::codec::{Encoding, Row};
use zmesh_replica::{Progress, Status};

/// The label with a member's own ceiling: its [numbers](Ceiling::numbers), separated by a space.
const LABEL: &str = "_kv.memory";
/// The interval between checks, and the same while the store loads or a new leader takes over.
const INTERVAL: Duration = Duration::from_secs(1);
const SHORT_INTERVAL: Duration = Duration::from_millis(10);
/// The number of checks at the short interval after a change of leader.
const QUICK_CHECKS: u32 = 50;
/// How long the cluster has to answer.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The memory that a row and an expiry timer take beyond what the limits count.
const ROW_EXCESS_BYTES: u64 = 42;
const TIMER_BYTES: u64 = 70;
/// A member's plan leaves one of this many parts of its ceiling for that.
const EXCESS_PARTS: u64 = 6;

/// Announces how much this member can hold.
pub fn announce(node: &Node, own: Ceiling) {
    let [kind, bytes] = Ceiling::numbers(Some(own));
    node.set_system_label(LABEL, Some(format!("{kind} {bytes}")));
}

/// Returns the limits that an operator gave to the store, if they contradict the memory that an
/// operator gave to this member.
pub async fn contradicted_limits(node: &Node, store: &Replica, own: Ceiling) -> Option<Limits> {
    if !own.is_explicit {
        return None;
    }
    while matches!(store.status().await, Progress::Running(status) if !is_loaded(&status)) {
        sleep(SHORT_INTERVAL).await;
    }
    let contradicted = |usage: Usage| Some(usage.configured()).filter(|it| own.contradicts(*it));
    let local = local_usage(store).await.and_then(contradicted)?;
    // The limits may have been lowered while this member was down.
    let current = Kv::local(node, store).with_timeout(TIMEOUT).usage().await;
    current.map_or(Some(local), contradicted)
}

/// Whether a replica has applied all that it can without other members.
fn is_loaded(status: &Status) -> bool {
    let is_sole = matches!(&status.members[..], [it] if it.raft_id == status.raft_id);
    status.applied >= if is_sole && status.has_room { status.last_index } else { status.commit }
}

/// Adjusts the ceiling whenever this member leads, until the store stops.
pub fn maintain(node: &Node, store: &Replica, own: Ceiling) {
    let node = node.weak();
    spawn_leader_task(store, move || CeilingKeeper { node: node.clone(), own, checks: 0 });
}

/// Each check derives the ceiling from the current state, so a step can be cancelled anywhere.
struct CeilingKeeper {
    node: Node,
    own: Ceiling,
    /// The number of checks in this term.
    checks: u32,
}

impl LeaderTask for CeilingKeeper {
    const NAME: &'static str = "store ceiling";

    async fn step(&mut self, leader: &Leader) -> Result<(), TaskError> {
        let is_quick = self.checks < QUICK_CHECKS;
        self.checks = self.checks.saturating_add(1);
        let store = leader.replica()?;
        if let Some(ceiling) = change(&self.node, &store, self.own).await {
            leader.propose(SetCeiling { ceiling }.request()?).await?;
        }
        drop(store);
        sleep(if is_quick { SHORT_INTERVAL } else { INTERVAL }).await;
        Ok(())
    }
}

/// The ceiling that the store should have, if it has another.
async fn change(node: &Node, store: &Replica, own: Ceiling) -> Option<Option<Ceiling>> {
    let Progress::Running(status) = store.status().await else { return None };
    let usage = local_usage(store).await.filter(|_| status.applied >= status.commit)?;
    let others = status.members.iter().filter(|member| member.node != *node.id());
    let peers = Vec::from_iter(others.map(|member| node.peer(member.node.as_str())));
    let announced = peers.iter().flatten().filter_map(|peer| parse(peer.labels.get(LABEL)?));
    // An absent member may be the one that needs the current ceiling.
    let absent = usage.ceiling.filter(|_| peers.iter().any(Option::is_none));
    let rows = store.read_stale(GetState {}.request().ok()?).await.ok()?;
    let State { keys: rows, .. } = <GetState as Row>::Reply::decode(rows.response).ok()?;
    let excess = rows * ROW_EXCESS_BYTES + usage.expiring * TIMER_BYTES;
    let wanted = wanted(announced.chain([own]).map(|it| lowered(it, excess)).chain(absent), &usage);
    (wanted != usage.ceiling).then_some(wanted)
}

/// What a member can hold while the rows take `excess` bytes more than the limits count.
fn lowered(own: Ceiling, excess: u64) -> Ceiling {
    let over = excess.saturating_sub(own.bytes / EXCESS_PARTS);
    let steps = own.bytes.saturating_sub(over / Ceiling::STEP_BYTES * Ceiling::STEP_BYTES);
    Ceiling { bytes: steps.max(Ceiling::STEP_BYTES.min(own.bytes)), ..own }
}

/// The ceiling for members that can hold this much.
fn wanted(members: impl Iterator<Item = Ceiling>, usage: &Usage) -> Option<Ceiling> {
    let smallest = members.min_by_key(|it| (it.bytes, !it.is_explicit))?;
    // A store that is larger already may not grow, but keeps its reserve for locks and leases.
    let held =
        Ceiling::bytes_for(usage.state.bytes).checked_next_multiple_of(Ceiling::STEP_BYTES)?;
    let held = held.min(usage.ceiling.map_or(u64::MAX, |it| it.bytes));
    let ceiling = Ceiling { bytes: smallest.bytes.max(held), ..smallest };
    let limits = usage.configured();
    (ceiling.is_explicit || ceiling.fit(limits) != limits).then_some(ceiling)
}

fn parse(label: &str) -> Option<Ceiling> {
    let (kind, bytes) = label.split_once(' ')?;
    Ceiling::from_numbers([kind.parse().ok()?, bytes.parse().ok()?]).ok()?
}

/// Reads the local replica directly, so that no message is sent.
async fn local_usage(store: &Replica) -> Option<Usage> {
    let applied = store.read_stale(GetUsage {}.request().ok()?).await.ok()?;
    Usage::decode(&applied.response).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// The ceiling for members, a store and a current ceiling of these sizes, all in MiB.
    fn wanted_mib(members: &[u64], store: u64, current: Option<u64>) -> Option<u64> {
        let ceiling = |mib| Ceiling { bytes: mib * MIB, is_explicit: false };
        let mut usage = Usage::default();
        usage.state.bytes = store * MIB;
        usage.ceiling = current.map(ceiling);
        wanted(members.iter().copied().map(ceiling), &usage).map(|it| it.bytes / MIB)
    }

    #[test]
    fn ceiling_follows_the_smallest_member_and_is_lifted_when_the_limits_fit() {
        assert_eq!(wanted_mib(&[900, 80, 200], 0, None), Some(80));
        assert_eq!(wanted_mib(&[900, 200], 64, Some(80)), Some(200));
        assert_eq!(wanted_mib(&[9_000], 64, Some(80)), None);
    }

    #[test]
    fn store_that_is_too_large_may_only_shrink() {
        assert_eq!(wanted_mib(&[80], 160, None), Some(200));
        assert_eq!(wanted_mib(&[80], 165, Some(200)), Some(200));
        assert_eq!(wanted_mib(&[80], 80, Some(200)), Some(100));
    }
}
