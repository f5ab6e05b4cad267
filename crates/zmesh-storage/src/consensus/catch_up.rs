//! Flow control for followers that lack old entries, so that their catch-up does not delay writes.
//!
//! A catch-up shares the leader's thread, the link and perhaps a disk with current writes, which
//! queue behind whatever is in flight. So old entries are sent in rounds, one at a time, whose size
//! follows their duration: a round may take twice as long as one of minimal size. Whichever
//! resource is the bottleneck, a write then waits for about one more round trip and sync, and the
//! catch-up still gets about half of the bandwidth. LEDBAT (RFC 6817) yields to other traffic in a
//! similar way.
//!
//! Nothing is limited while nothing is committed. There is then no write to protect, or the quorum
//! is waiting for this very follower.
//!
//! Pure. Invariant: a follower that keeps up with it is sent entries at least twice as fast as the
//! log grows, so it catches up under any load.

use std::time::Duration;

use raft::ProgressState;
use zmesh_base::SmallMap;

use super::storage::TURN_BYTES_MAX;
use super::{Consensus, Log, Role};
use crate::time::Time;

/// The size of a minimal round, whose duration is mostly latency rather than transfer.
const ROUND_BYTES_MIN: u64 = 64 * 1024;
/// One in this many rounds is minimal, because the latency changes with other load.
const MINIMAL_EVERY: u64 = 8;
/// The number of minimal rounds whose median decides how long a round may take.
const SAMPLES: usize = 5;
/// How many bytes a follower is owed for each byte that is appended.
const GROWTH_FACTOR: u64 = 2;

/// The catch-up of all followers.
#[derive(Debug, Default)]
pub(super) struct CatchUp {
    /// The commit index at the last two checkpoints, and the time of the next. Entries up to the
    /// earlier one are old: a follower that lags only briefly never needs them.
    old: u64,
    recent: u64,
    checkpoint_due: Time,
    /// The followers that lack old entries, by raft id.
    followers: SmallMap<u64, FlowControl>,
}

/// Decides how many bytes one follower is sent, and when.
#[derive(Debug)]
struct FlowControl {
    /// The size of a round that takes as long as it may.
    window: u64,
    /// The bytes to send in order to outpace the log.
    owed: u64,
    /// The total size of the appended entries when `owed` was last updated.
    appended: u64,
    /// The nanoseconds that a round may take, according to the latest minimal ones; oldest first.
    allowed: Vec<u128>,
    rounds: u64,
    round: Option<CatchUpRound>,
}

/// The entries in flight.
#[derive(Clone, Copy, Debug)]
struct CatchUpRound {
    size: RoundSize,
    bytes: u64,
    began: Time,
    last_sent: Time,
    last_index: u64,
}

/// What determined the size of a round, and so what its duration says.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum RoundSize {
    Minimal,
    Owed,
    Window,
}

impl FlowControl {
    fn new(appended: u64) -> Self {
        let window = ROUND_BYTES_MIN;
        let allowed = Vec::new();
        Self { window, owed: 0, appended, allowed, rounds: 0, round: None }
    }

    /// Records the follower's progress and the total size of the appended entries.
    fn observe(&mut self, now: Time, matched: u64, next: u64, appended: u64) {
        let growth = appended - std::mem::replace(&mut self.appended, appended);
        self.owed = self.owed.saturating_add(growth.saturating_mul(GROWTH_FACTOR));
        // Raft moves the next index back after a loss.
        self.round.take_if(|round| next <= round.last_index);
        let Some(round) = self.round.take_if(|round| matched >= round.last_index) else { return };
        let took = now.saturating_since(round.began).as_nanos();
        match round.size {
            RoundSize::Minimal => {
                // A large entry exceeds the minimal size, and its transfer is not latency.
                let bytes = u128::from(round.bytes.max(ROUND_BYTES_MIN));
                self.allowed.drain(..self.allowed.len().saturating_sub(SAMPLES - 1));
                self.allowed.push(took + took * u128::from(ROUND_BYTES_MIN) / bytes);
            }
            RoundSize::Owed => {}
            RoundSize::Window => self.resize(took),
        }
    }

    /// Moves the window halfway to the size that would have taken as long as a round may. One round
    /// changes it by at most a half, since it may be an outlier.
    fn resize(&mut self, took: u128) {
        let mut allowed = self.allowed.clone();
        allowed.sort_unstable();
        let Some(allowed) = allowed.get(allowed.len().saturating_sub(1) / 2) else { return };
        let fitting = (u128::from(self.window) * allowed).checked_div(took);
        let fitting = fitting.and_then(|bytes| u64::try_from(bytes).ok()).unwrap_or(u64::MAX);
        let fitting = fitting.clamp(self.window / 2, self.window * 2);
        self.window = self.window.midpoint(fitting).clamp(ROUND_BYTES_MIN, TURN_BYTES_MAX);
    }

    /// The bytes to send now, if any. A round that has been silent for `retry_after` is followed by
    /// a few more entries, whose rejection reveals a loss.
    fn allowance(&self, now: Time, retry_after: Duration) -> Option<(u64, RoundSize)> {
        match self.round {
            _ if self.owed >= TURN_BYTES_MAX => Some((TURN_BYTES_MAX, RoundSize::Owed)),
            Some(round) if now.saturating_since(round.last_sent) < retry_after => None,
            Some(_) => Some((ROUND_BYTES_MIN, RoundSize::Owed)),
            None if self.rounds.is_multiple_of(MINIMAL_EVERY) => {
                Some((ROUND_BYTES_MIN, RoundSize::Minimal))
            }
            None if self.owed > self.window => Some((self.owed, RoundSize::Owed)),
            None => Some((self.window, RoundSize::Window)),
        }
    }

    /// Records that the entries up to `last_index` were sent.
    fn sent(&mut self, now: Time, bytes: u64, size: RoundSize, last_index: u64) {
        self.owed = self.owed.saturating_sub(bytes);
        self.rounds += u64::from(self.round.is_none());
        let round = self.round.unwrap_or(CatchUpRound {
            size,
            bytes,
            began: now,
            last_sent: now,
            last_index,
        });
        self.round = Some(CatchUpRound { last_sent: now, ..round });
    }
}

impl<L: Log> Consensus<L> {
    /// Sends to lagging followers what they may be sent in this turn.
    pub(super) fn resume_catch_up(&mut self) {
        let commit = self.commit();
        let catch_up = &mut self.catch_up;
        if catch_up.checkpoint_due <= self.now {
            catch_up.checkpoint_due = self.now + self.options.election_timeout_min;
            catch_up.old = std::mem::replace(&mut catch_up.recent, commit);
        }
        // Writes wait for the target of a leadership transfer.
        let is_limited = commit > self.catch_up.old && !self.is_transferring();
        let old = if is_limited { self.catch_up.old } else { 0 };
        let was_postponed = self.node.store().begin_turn(old);
        if self.role() != Role::Leader {
            self.catch_up.followers.clear();
            return;
        }
        if !was_postponed && self.catch_up.followers.is_empty() {
            return;
        }
        let raft_id = self.raft_id;
        let last = self.last_index();
        let progress = self.node.raft.prs().iter();
        let behind = progress.filter(|(id, of)| **id != raft_id && of.next_idx <= last);
        let mut behind: Vec<_> = behind.map(|(id, of)| (*id, of.next_idx)).collect();
        behind.sort_unstable();
        let mut before = std::mem::take(&mut self.catch_up.followers);
        for (follower, next) in behind {
            let flow = before.remove(&follower);
            if next <= old {
                let flow = self.send_old_entries(follower, flow);
                self.catch_up.followers.extend(flow.map(|flow| (follower, flow)));
            } else if was_postponed || flow.is_some() {
                self.node.raft.send_append(follower);
            }
        }
        self.after_call();
    }

    /// Sends a follower its allowance of old entries. Returns its flow control, unless Raft is
    /// probing it or sending it a snapshot.
    fn send_old_entries(&mut self, to: u64, flow: Option<FlowControl>) -> Option<FlowControl> {
        let progress = self.node.raft.prs().get(to)?;
        let matched = progress.matched;
        let next = progress.next_idx;
        if progress.state != ProgressState::Replicate {
            self.send_up_to(to, ROUND_BYTES_MIN);
            return None;
        }
        let appended = self.node.store().appended_bytes();
        let mut flow = flow.unwrap_or_else(|| FlowControl::new(appended));
        flow.observe(self.now, matched, next, appended);
        if let Some((bytes, size)) = flow.allowance(self.now, self.options.heartbeat_interval)
            && let (bytes @ 1.., Some(next)) = (self.send_up_to(to, bytes), self.next_index(to))
        {
            flow.sent(self.now, bytes, size, next - 1);
        }
        Some(flow)
    }

    /// Sends up to `bytes` of entries but at least one, if Raft's limits allow. Returns their size.
    fn send_up_to(&mut self, to: u64, bytes: u64) -> u64 {
        let mut sent = 0;
        loop {
            let left = bytes - sent;
            self.node.store().allow_old(left);
            self.node.raft.send_append(to);
            let read = self.node.store().end_allowance();
            sent += read;
            if read == 0 || read >= left || left <= self.options.message_bytes_max {
                return sent;
            }
        }
    }

    fn next_index(&self, raft_id: u64) -> Option<u64> {
        Some(self.node.raft.prs().get(raft_id)?.next_idx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Runs 200 rounds over a path with this latency in microseconds and this bandwidth, while the
    /// log grows by `load`; both in bytes per microsecond. Returns the longest of the last 100
    /// rounds in microseconds, and their throughput.
    fn run(latency: u64, bandwidth: u64, load: u64) -> (u64, u64) {
        let at = |micros| Time::from_start(Duration::from_micros(micros));
        let mut flow = FlowControl::new(0);
        let mut now = 0;
        let mut rounds = Vec::new();
        for index in 1..=200 {
            let (bytes, size) = flow.allowance(at(now), Duration::MAX).unwrap();
            flow.sent(at(now), bytes, size, index);
            let took = latency + bytes / bandwidth;
            now += took;
            flow.observe(at(now), index, index + 1, now * load);
            rounds.push((took, bytes));
        }
        let (took, bytes): (Vec<_>, Vec<_>) = rounds[100..].iter().copied().unzip();
        (*took.iter().max().unwrap(), bytes.iter().sum::<u64>() / took.iter().sum::<u64>())
    }

    #[test]
    fn rounds_take_twice_the_latency_and_half_the_bandwidth_of_any_path() {
        for (latency, bandwidth) in [(100, 2_000), (500, 300), (10_000, 100), (150_000, 12)] {
            let (longest, throughput) = run(latency, bandwidth, 0);
            assert!(longest <= 2 * (latency + ROUND_BYTES_MIN / bandwidth) + 2, "{longest}");
            assert!(throughput >= bandwidth * 4 / 10, "{throughput} of {bandwidth}");
        }
    }

    #[test]
    fn catch_up_outpaces_any_load_that_the_path_can_carry() {
        for load in [10, 100, 200, 280] {
            let (_, throughput) = run(500, 300, load);
            assert!(throughput > load, "{throughput} at a load of {load}");
        }
    }

    #[test]
    fn round_is_awaited_unless_it_is_silent_or_lost_or_the_log_outgrows_it() {
        let mut flow = FlowControl::new(0);
        let now = Time::ZERO;
        let second = Duration::from_secs(1);
        flow.sent(now, MIB, RoundSize::Window, 10);
        flow.observe(now, 9, 11, MIB);
        assert_eq!(flow.allowance(now, second), None);
        assert!(flow.allowance(now + second, second).is_some(), "silent");
        flow.observe(now, 9, 10, MIB);
        assert!(flow.allowance(now, second).is_some(), "lost");
        flow.sent(now, MIB, RoundSize::Window, 10);
        flow.observe(now, 9, 11, MIB + TURN_BYTES_MAX);
        assert!(flow.allowance(now, second).is_some(), "outgrown");
    }
}
