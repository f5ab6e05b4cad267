//! Chooses the replica that gets a node's requests, and decides when to give up on one.
//!
//! Requests go to the replica that claims leadership. A claim proves little, because a leader that
//! is paused or cut off keeps its label until the ghost timeout. So when requests stall, or two
//! replicas claim leadership, the node *probes*: it sends an empty inquiry, which a replica answers
//! with the current term once a quorum has confirmed the leader. It probes the replica in doubt
//! first, and the others if that one does not answer.
//!
//! A replica with an unanswered probe becomes a *suspect* once another replica has answered a probe
//! that was not sent earlier, and one of these holds:
//!
//! - it claimed leadership, and the answer has a higher term or is from another claimant;
//! - nothing at all has arrived from it for [`SILENCE`];
//! - it has reported that it has no leader.
//!
//! A suspect's requests are abandoned, and it gets no new ones until it answers a probe. Without a
//! quorum, or while the leader is merely slow, nobody answers earlier, so nothing is sent twice.
//!
//! Pure: time enters as `now`, effects leave as a [`ProbePlan`].

use std::time::Duration;

use zmesh_base::{NodeId, Time};
use zmesh_mesh::message::stalls::WatchedTraffic;

/// The interval between two [steps](ReplicaSelector::step), and the age at which a request is stalled.
pub(super) const STEP: Duration = Duration::from_millis(100);
/// The timeout of a probe.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// The minimum interval between two probes of one replica.
const PROBE_INTERVAL: Duration = Duration::from_millis(200);
/// The age at which a request is stalled even though other messages arrive from its replica.
const STALL_MAX: Duration = Duration::from_millis(500);
/// How long a replica that holds only long polls may be silent. It exceeds the default ping
/// interval, so that an idle watch causes no probes.
const POLL_SILENCE: Duration = Duration::from_millis(2_500);
/// How long a probed replica may be silent.
const SILENCE: Duration = Duration::from_millis(200);
/// Extends [`SILENCE`] for each KiB in flight, behind which the probe is queued.
const SILENCE_PER_KIB: Duration = Duration::from_millis(1);
/// How long an answer qualifies a replica as a [relay](ReplicaSelector::relay).
const ANSWER_VALID: Duration = Duration::from_secs(1);

/// What one node knows about the replicas of one Raft group.
#[derive(Debug, Default)]
pub(super) struct ReplicaSelector {
    replicas: Vec<KnownReplica>,
    /// The highest term that any replica has reported.
    term: u64,
    /// Whether a relay was asked for since the last step.
    wants_relay: bool,
    turn: usize,
}

/// The result of a probe.
#[derive(Clone, Copy, Debug)]
pub(super) enum Probed {
    /// A quorum has confirmed the leader of this term.
    Confirmed { term: u64 },
    /// The replica cannot reach a leader.
    Leaderless,
    /// The probe was lost, late or rejected for another reason.
    Unanswered,
}

/// The effects of one step.
#[derive(Debug, Default, Eq, PartialEq)]
pub(super) struct ProbePlan {
    pub(super) probe: Vec<NodeId>,
    /// Suspects, each with the send time up to which its requests are abandoned.
    pub(super) abandon: Vec<(NodeId, Time)>,
}

#[derive(Debug)]
struct KnownReplica {
    node: NodeId,
    claims: bool,
    traffic: WatchedTraffic,
    /// When the last probe was sent, and whether it is still in flight.
    probed: Option<(Time, bool)>,
    answer: Option<ProbeAnswer>,
    doubt: Option<Doubt>,
    /// Since when the replica is a suspect.
    suspected: Option<Time>,
    /// Extends [`SILENCE`] for a replica that was a suspect only because it is slow to reach.
    slack: Duration,
}

/// The last confirmed probe of a replica.
#[derive(Clone, Copy, Debug)]
struct ProbeAnswer {
    sent: Time,
    arrived: Time,
    term: u64,
}

/// A replica has been probed, and has not confirmed a probe since.
#[derive(Clone, Copy, Debug)]
struct Doubt {
    since: Time,
    /// If the replica claimed leadership then: the highest known term, or 0 if none was known.
    claim: Option<u64>,
    is_leaderless: bool,
}

impl ReplicaSelector {
    /// Replaces the set of replicas, each with whether it claims leadership.
    pub(super) fn observe(&mut self, seen: Vec<(NodeId, bool, WatchedTraffic)>) {
        let mut before = std::mem::take(&mut self.replicas);
        for (node, claims, traffic) in seen {
            let known = before.iter().position(|it| it.node == node);
            let replica =
                known.map_or_else(|| KnownReplica::new(node), |at| before.swap_remove(at));
            self.replicas.push(KnownReplica { claims, traffic, ..replica });
        }
    }

    /// Records the term of a response.
    pub(super) fn hear_of(&mut self, term: u64) {
        self.term = self.term.max(term);
    }

    /// Records the result of the last probe of `node`.
    pub(super) fn probed(&mut self, now: Time, node: &NodeId, result: Probed) {
        let Some(replica) = self.replicas.iter_mut().find(|it| it.node == *node) else { return };
        let Some((sent, true)) = replica.probed else { return };
        replica.probed = Some((sent, false));
        match (result, &mut replica.doubt) {
            (Probed::Confirmed { term }, _) => {
                let was_suspect = replica.suspected.take().is_some();
                let took = now - sent;
                replica.slack = if was_suspect { took } else { took.min(replica.slack) };
                replica.answer = Some(ProbeAnswer { sent, arrived: now, term });
                replica.doubt = None;
                self.hear_of(term);
            }
            (Probed::Leaderless, Some(doubt)) => doubt.is_leaderless = true,
            (Probed::Leaderless | Probed::Unanswered, _) => {}
        }
    }

    /// Judges the replicas in doubt, and plans probes. Call it every [`STEP`] and after each probe.
    pub(super) fn step(&mut self, now: Time) -> ProbePlan {
        for at in 0..self.replicas.len() {
            let replica = &self.replicas[at];
            if self.trusted().any(|witness| replica.is_refuted_by(now, witness)) {
                self.replicas[at].suspected.get_or_insert(now);
            }
        }
        let mut plan = ProbePlan::default();
        let has_alternative = self.trusted().next().is_some();
        let is_contested = self.trusted().filter(|it| it.claims).count() > 1;
        let asks_all = std::mem::take(&mut self.wants_relay)
            || self.replicas.iter().any(|it| it.is_overdue(now));
        for replica in &mut self.replicas {
            if let Some(since) = replica.suspected
                && has_alternative
                && replica.traffic.requests > 0
            {
                // A caller may choose a suspect by name, and then gets a step for its response.
                let stalled = Time::from_start(now.since_start().saturating_sub(STEP));
                plan.abandon.push((replica.node.clone(), since.max(stalled)));
            }
            let is_in_doubt = replica.suspected.is_some()
                || replica.is_stalled(now)
                || (is_contested && replica.claims);
            if (asks_all || is_in_doubt) && replica.may_probe(now) {
                replica.begin_probe(now, self.term);
                plan.probe.push(replica.node.clone());
            }
        }
        plan
    }

    /// The replica for the next request: the claimant that was heard last or, without one, each of
    /// the others in turn. A suspect is the last resort.
    pub(super) fn choose(&mut self, except: Option<&NodeId>) -> Option<NodeId> {
        self.turn = self.turn.wrapping_add(1);
        let all = self.replicas.iter().filter(|it| Some(&it.node) != except);
        let trusted = all.clone().filter(|it| it.suspected.is_none());
        let claimant = trusted.clone().filter(|it| it.claims).max_by_key(|it| it.traffic.heard);
        let chosen = claimant.or_else(|| nth(trusted, self.turn)).or_else(|| nth(all, self.turn));
        chosen.map(|it| it.node.clone())
    }

    /// A replica through which the member `own`, which has had no leader `since` then, reaches one.
    /// Only a probe sent after that time counts, so two members never relay to each other.
    pub(super) fn relay(&mut self, now: Time, own: &NodeId, since: Time) -> Option<NodeId> {
        self.wants_relay = true;
        let answers = self.trusted().filter_map(|it| Some((it, it.answer?)));
        let valid = answers.filter(|(it, answer)| {
            it.node != *own && answer.sent >= since && now - answer.arrived < ANSWER_VALID
        });
        let best = valid.max_by_key(|(it, answer)| (answer.term, it.claims, answer.arrived));
        best.map(|(it, _)| it.node.clone())
    }

    pub(super) fn has_suspects(&self) -> bool {
        self.replicas.iter().any(|it| it.suspected.is_some())
    }

    /// Whether a request is in flight or waits for a relay.
    pub(super) fn is_in_use(&self) -> bool {
        self.wants_relay || self.replicas.iter().any(|it| it.traffic.requests > 0)
    }

    fn trusted(&self) -> impl Iterator<Item = &KnownReplica> {
        self.replicas.iter().filter(|it| it.suspected.is_none())
    }
}

impl KnownReplica {
    fn new(node: NodeId) -> Self {
        Self {
            node,
            claims: false,
            traffic: WatchedTraffic::default(),
            probed: None,
            answer: None,
            doubt: None,
            suspected: None,
            slack: Duration::ZERO,
        }
    }

    fn begin_probe(&mut self, now: Time, term: u64) {
        self.probed = Some((now, true));
        let first = Doubt { since: now, claim: self.claims.then_some(term), is_leaderless: false };
        self.doubt.get_or_insert(first).is_leaderless = false;
    }

    fn may_probe(&self, now: Time) -> bool {
        // A result can be missing, if the node stopped watching while the probe was in flight.
        self.probed.is_none_or(|(sent, is_in_flight)| {
            now - sent >= if is_in_flight { PROBE_TIMEOUT + STEP } else { PROBE_INTERVAL }
        })
    }

    fn is_stalled(&self, now: Time) -> bool {
        let WatchedTraffic { heard, oldest, requests, .. } = self.traffic;
        let is_late = |sent| now - sent >= STALL_MAX || now - heard.max(sent) >= STEP;
        oldest.is_some_and(is_late) || (requests > 0 && now - heard >= POLL_SILENCE)
    }

    /// Whether requests wait for a replica that has not answered its probe either.
    fn is_overdue(&self, now: Time) -> bool {
        self.traffic.requests > 0 && self.doubt.is_some_and(|doubt| now - doubt.since >= STEP)
    }

    /// Whether the last answer of `witness` makes this replica a suspect.
    fn is_refuted_by(&self, now: Time, witness: &Self) -> bool {
        let (Some(doubt), Some(answer)) = (self.doubt, witness.answer) else { return false };
        if witness.node == self.node || answer.sent < doubt.since {
            return false;
        }
        let is_deposed = |term| witness.claims || (1..answer.term).contains(&term);
        let silence_max = SILENCE + self.slack + SILENCE_PER_KIB * self.traffic.kib;
        let is_silent = now - doubt.since.max(self.traffic.heard) >= silence_max;
        doubt.claim.is_some_and(is_deposed) || is_silent || doubt.is_leaderless
    }
}

/// The item whose turn it is, in a round robin.
fn nth<T>(mut items: impl Iterator<Item = T> + Clone, turn: usize) -> Option<T> {
    let at = turn.checked_rem(items.clone().count())?;
    items.nth(at)
}

#[cfg(test)]
mod tests;
