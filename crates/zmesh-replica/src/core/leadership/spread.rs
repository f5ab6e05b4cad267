//! Decides when the leader of one of several Raft groups moves to its *home*, so that no member leads
//! them all.
//!
//! Leadership moves at most once after a member has started, joined or left, and only when no further
//! member has done so for a while. It does not move if it has been transferred for another reason
//! since then. So it cannot flap, and it stays where an operator or a slow disk has put it.
//!
//! Pure.

use std::time::Duration;

use zmesh_base::SmallMap;
use zmesh_base::backoff::ExponentialBackoff;

use crate::id::{Incarnation, NodeId};
use crate::time::Time;

/// The longest wait, as a multiple of the shortest. A member that restarts more often than that is
/// given no leadership.
const WAIT_FACTOR_MAX: u32 = 32;

/// The members that may lead a Raft group.
#[derive(Clone, Debug)]
pub struct LeaderCandidates {
    /// The connected voters in the preferred zone, including this one.
    pub nodes: Vec<(NodeId, Incarnation)>,
    /// The one that should lead.
    pub home: NodeId,
}

/// What one replica has seen of the starts of the members.
#[derive(Debug, Default)]
pub(super) struct LeaderSpread {
    /// The last incarnation of each candidate. A lost link alone changes nothing here.
    known: SmallMap<NodeId, Incarnation>,
    /// The time of the last restart, and the number of those that closely preceded it.
    restarts: Option<(Time, u32)>,
    /// Whether a caller has named the leader since the members were last observed.
    is_chosen: bool,
    /// When the leader should move.
    due: Option<Time>,
}

impl LeaderSpread {
    /// Takes note of the members, and of the leader that has handed over to this replica since the last
    /// call. `wait` is the time for which the members must stay the same.
    pub(super) fn observe(
        &mut self,
        now: Time,
        wait: Duration,
        voters: &[NodeId],
        candidates: &[(NodeId, Incarnation)],
        predecessor: Option<&NodeId>,
    ) {
        let backoff =
            ExponentialBackoff { first: wait, longest: wait.saturating_mul(WAIT_FACTOR_MAX) };
        let count = self.known.len();
        self.known.retain(|node, _| voters.contains(node));
        let mut has_changed = self.known.len() < count;
        let mut has_restarted = false;
        for (node, incarnation) in candidates {
            let former = self.known.insert(node.clone(), *incarnation);
            has_changed |= former.is_none();
            has_restarted |= former.is_some_and(|former| former != *incarnation);
        }
        self.restarts.take_if(|(at, _)| *at + backoff.longest <= now);
        if has_restarted {
            let earlier = self.restarts.map_or(0, |(_, count)| count.saturating_add(1));
            self.restarts = Some((now, earlier));
        }
        // A leader that has stopped, or is outside the zone, did not choose this replica.
        let is_chosen = std::mem::take(&mut self.is_chosen)
            || candidates.iter().any(|(node, _)| predecessor == Some(node));
        if has_restarted || (has_changed && !is_chosen) {
            let earlier = self.restarts.map_or(0, |(_, count)| count);
            self.due = Some(now + backoff.without_jitter(earlier));
        } else if is_chosen {
            self.cancel();
        }
    }

    /// Notes that a caller has named the leader.
    pub(super) fn yield_to_caller(&mut self) {
        self.is_chosen = true;
    }

    pub(super) fn is_due(&self, now: Time) -> bool {
        self.due.is_some_and(|due| due <= now)
    }

    /// Leaves leadership where it is until the members change again.
    pub(super) fn cancel(&mut self) {
        self.due = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WAIT: Duration = Duration::from_secs(10);

    /// A replica that looks at its members once a second.
    #[derive(Default)]
    struct World {
        spread: LeaderSpread,
        now: Time,
    }

    impl World {
        /// `connected` has a name and an incarnation for each candidate, as in `a1 b1`. Returns the
        /// seconds after which leadership should move, within these.
        fn run(&mut self, seconds: u64, voters: &str, connected: &str, from: &str) -> Vec<u64> {
            let id = |name: &str| NodeId::new(name).unwrap();
            let voters: Vec<_> = voters.split(' ').map(id).collect();
            let candidate = |it: &str| (id(&it[..1]), Incarnation(it[1..].parse().unwrap()));
            let candidates: Vec<_> = connected.split(' ').map(candidate).collect();
            let mut from = NodeId::new(from).ok();
            let moves = |_: &u64| {
                self.now = self.now + Duration::from_secs(1);
                self.spread.observe(self.now, WAIT, &voters, &candidates, from.take().as_ref());
                self.spread.is_due(self.now).then(|| self.spread.cancel()).is_some()
            };
            (0..seconds).filter(moves).collect()
        }
    }

    #[test]
    fn leader_moves_once_after_a_start_a_restart_or_a_change_of_members() {
        let mut world = World::default();
        assert!(world.run(5, "a b c", "a1 b1", "").is_empty());
        assert_eq!(world.run(999, "a b c", "a1 b1 c1", ""), [10]);
        assert!(world.run(999, "a b c", "a1 b1", "").is_empty(), "a link is lost");
        assert!(world.run(999, "a b c", "a1 b1 c1", "").is_empty(), "it is back");
        assert_eq!(world.run(999, "a b c", "a1 b1 c2", ""), [10]);
        assert_eq!(world.run(999, "a b c d", "a1 b1 c2 d1", ""), [10]);
        assert_eq!(world.run(999, "a b d", "a1 b1 d1", ""), [10]);
    }

    #[test]
    fn leader_stays_where_another_candidate_has_put_it() {
        let mut world = World::default();
        assert!(world.run(999, "a b c", "a1 b1", "b").is_empty());
        assert_eq!(world.run(999, "a b c", "a1 b2", "b"), [10], "b resigned in order to restart");
        assert_eq!(world.run(999, "a b c", "a1 b3", "c"), [10], "c is in another zone");
    }

    #[test]
    fn member_that_keeps_restarting_soon_gets_no_leadership() {
        let mut world = World::default();
        let mut run = |life, seconds| world.run(seconds, "a b", &format!("a1 b{life}"), "");
        let moves: Vec<_> = (1..100).flat_map(|life| run(life, 60)).collect();
        assert_eq!(moves, [10, 10, 20, 40]);
        assert_eq!(run(100, 999), [320]);
        assert_eq!(run(101, 999), [10]);
    }
}
