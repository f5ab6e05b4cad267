//! Shell: The sequence numbers of a client's session: which are in flight, and which outcomes are
//! still needed.
//!
//! Uses no clock; a caller that must wait for a sequence number awaits a future. Invariant: no
//! sequence number is assigned twice, and none in flight is below the low-water mark sent to the
//! replicas.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;
use uuid::Uuid;
use zmesh_protocol::replica::submission::CommandId;

/// The maximum distance from the lowest needed sequence number to the next one. The replicas cache
/// this many results.
const WINDOW: u64 = 1_024;
/// After this many commands have ended without a refusal, the session may hold one more.
const ENDS_PER_PROBE: u64 = 4;

/// Assigns the sequence numbers of one session.
#[derive(Debug)]
pub(super) struct Sequencer {
    cluster: Uuid,
    session: u64,
    state: Mutex<SequenceState>,
    capacity: Notify,
    /// A FIFO queue of callers waiting for capacity in the window. Each caller holds a clone of the
    /// `Arc`; only the first in line holds the lock and checks for capacity.
    queue: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Debug, Default)]
struct SequenceState {
    next: u64,
    in_flight: BTreeSet<u64>,
    /// The lost commands: those abandoned without a known outcome, which may be looked up later.
    lost: BTreeSet<u64>,
    /// The number of commands that wait to be sent again. A new command would take their room in
    /// the session, and its response could not be acknowledged before theirs.
    refused: usize,
    /// How many commands the session held at its latest refusal, and how many have ended since.
    held: u64,
    ended: u64,
}

/// The sequence number of one command. If it is dropped without [`SequenceNumber::settle`], the
/// outcome is unknown.
#[derive(Debug)]
pub(super) struct SequenceNumber {
    sequencer: Arc<Sequencer>,
    serial: u64,
    is_settled: bool,
}

/// A command that a full session has refused. No new command starts until this is dropped.
#[derive(Debug)]
pub(super) struct RefusedCommand<'a>(&'a SequenceNumber);

impl Sequencer {
    pub(super) fn new(cluster: Uuid, session: u64) -> Self {
        let state = SequenceState { next: 1, ..SequenceState::default() };
        Self {
            cluster,
            session,
            state: Mutex::new(state),
            capacity: Notify::new(),
            queue: Arc::default(),
        }
    }

    /// The cluster in which the session was opened.
    pub(super) fn cluster(&self) -> Uuid {
        self.cluster
    }

    pub(super) fn session(&self) -> u64 {
        self.session
    }

    /// Waits for capacity in the window and returns the next sequence number. Callers are served in
    /// FIFO order.
    pub(super) async fn next(self: &Arc<Self>) -> SequenceNumber {
        let number =
            |serial| SequenceNumber { sequencer: Arc::clone(self), serial, is_settled: false };
        if Arc::strong_count(&self.queue) == 1
            && let Some(serial) = self.state.lock().take()
        {
            return number(serial);
        }
        let _first = Arc::clone(&self.queue).lock_owned().await;
        loop {
            let capacity = self.capacity.notified();
            tokio::pin!(capacity);
            capacity.as_mut().enable();
            if let Some(serial) = self.state.lock().take() {
                return number(serial);
            }
            capacity.await;
        }
    }

    /// Records that the outcome of a lost command has been determined.
    pub(super) fn found(&self, id: CommandId) {
        if id.session == self.session {
            self.state.lock().lost.remove(&id.serial);
        }
    }
}

impl SequenceState {
    /// Takes the next sequence number if the window has capacity. Lost commands are evicted to free
    /// capacity, oldest first.
    fn take(&mut self) -> Option<u64> {
        if self.refused > 0 {
            return None;
        }
        while self.next - self.lowest() >= WINDOW {
            let lowest = self.lowest();
            if !self.lost.remove(&lowest) {
                return None;
            }
        }
        let serial = self.next;
        self.next += 1;
        self.in_flight.insert(serial);
        Some(serial)
    }

    /// An estimate of how many commands the session holds, while it refuses some.
    fn room(&self) -> u64 {
        if self.refused == 0 { WINDOW } else { self.held.max(1) + self.ended / ENDS_PER_PROBE }
    }

    fn lowest(&self) -> u64 {
        let first = |of: &BTreeSet<u64>| of.first().copied().unwrap_or(self.next);
        first(&self.in_flight).min(first(&self.lost))
    }
}

impl SequenceNumber {
    pub(super) fn id(&self) -> CommandId {
        CommandId { session: self.sequencer.session, serial: self.serial }
    }

    pub(super) fn cluster(&self) -> Uuid {
        self.sequencer.cluster
    }

    /// The lowest sequence number that the session still needs. It is never above `self`.
    pub(super) fn lowest(&self) -> u64 {
        self.sequencer.state.lock().lowest()
    }

    /// Evicts the oldest outstanding command if it is lost, so that the replicas can drop later
    /// results. Returns whether a command was evicted.
    pub(super) fn evict_lost(&self) -> bool {
        let mut state = self.sequencer.state.lock();
        let lowest = state.lowest();
        state.lost.remove(&lowest)
    }

    /// Records that the session had no room for the command, which was sent with the mark `lowest`.
    pub(super) fn refused(&self, lowest: u64) -> RefusedCommand<'_> {
        let mut state = self.sequencer.state.lock();
        state.held = state.room().min(self.serial - lowest);
        state.ended = 0;
        state.refused += 1;
        RefusedCommand(self)
    }

    /// Marks the outcome as known, so that the replicas may drop it.
    pub(super) fn settle(&mut self) {
        self.is_settled = true;
    }
}

impl RefusedCommand<'_> {
    /// How far it is behind the oldest command in flight.
    pub(super) fn distance(&self) -> u64 {
        self.0.sequencer.state.lock().in_flight.first().map_or(0, |oldest| self.0.serial - oldest)
    }

    /// Waits until it fits into the session with all commands before it.
    pub(super) async fn until_it_fits(&self) {
        loop {
            let ended = self.0.sequencer.capacity.notified();
            let room = self.0.sequencer.state.lock().room();
            if self.distance() < room {
                return;
            }
            ended.await;
        }
    }
}

impl Drop for RefusedCommand<'_> {
    fn drop(&mut self) {
        let mut state = self.0.sequencer.state.lock();
        state.refused -= 1;
        if state.refused == 0 {
            drop(state);
            self.0.sequencer.capacity.notify_waiters();
        }
    }
}

impl Drop for SequenceNumber {
    fn drop(&mut self) {
        let mut state = self.sequencer.state.lock();
        state.in_flight.remove(&self.serial);
        state.ended += 1;
        if !self.is_settled {
            state.lost.insert(self.serial);
        }
        drop(state);
        self.sequencer.capacity.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Poll, Waker};

    use super::*;

    /// Only in-flight and lost commands hold back the low-water mark.
    #[tokio::test]
    async fn lowest_is_the_oldest_in_flight_or_lost() {
        let sequencer = Arc::new(Sequencer::new(Uuid::nil(), 7));
        let mut first = sequencer.next().await;
        let second = sequencer.next().await;
        let mut third = sequencer.next().await;
        assert_eq!(first.id(), CommandId { session: 7, serial: 1 });
        first.settle();
        drop(first);
        assert_eq!(third.lowest(), 2);
        let lost = second.id();
        drop(second);
        assert_eq!(third.lowest(), 2, "it may still be looked up");
        sequencer.found(CommandId { session: 8, ..lost });
        assert_eq!(third.lowest(), 2);
        sequencer.found(lost);
        assert_eq!(third.lowest(), 3);
        third.settle();
        drop(third);
        assert_eq!(sequencer.next().await.lowest(), 4);
    }

    /// Large responses fill a session long before its window is full.
    #[tokio::test]
    async fn lost_commands_are_evicted_and_in_flight_ones_are_not() {
        let sequencer = Arc::new(Sequencer::new(Uuid::nil(), 7));
        drop(sequencer.next().await);
        let slow = sequencer.next().await;
        drop(sequencer.next().await);
        let refused = sequencer.next().await;
        assert!(refused.evict_lost());
        assert!(!refused.evict_lost());
        assert_eq!(refused.lowest(), slow.serial);
    }

    #[tokio::test]
    async fn refused_command_waits_for_earlier_ones_and_holds_back_new_ones() {
        let sequencer = Arc::new(Sequencer::new(Uuid::nil(), 7));
        let [first, second, third] =
            [sequencer.next().await, sequencer.next().await, sequencer.next().await];
        let refused = third.refused(second.serial);
        let mut context = Context::from_waker(Waker::noop());
        let mut oldest = Box::pin(refused.until_it_fits());
        for earlier in [second, first] {
            assert!(oldest.as_mut().poll(&mut context).is_pending());
            drop(earlier);
        }
        oldest.await;
        let mut new = Box::pin(sequencer.next());
        assert!(new.as_mut().poll(&mut context).is_pending());
        drop(refused);
        assert_eq!(new.await.serial, 4);
    }

    /// Without FIFO order, some of thousands of callers would starve until their deadline.
    #[tokio::test]
    async fn waiting_callers_are_served_in_order() {
        let sequencer = Arc::new(Sequencer::new(Uuid::nil(), 7));
        let slow = sequencer.next().await;
        for _ in 1..WINDOW {
            sequencer.next().await.settle();
        }
        let mut early = Box::pin(sequencer.next());
        assert!(early.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        drop(slow);
        let (late, early) = tokio::join!(sequencer.next(), early);
        assert_eq!((early.serial, late.serial), (WINDOW + 1, WINDOW + 2));
    }

    /// The replicas cache only one window of results, so a slow command blocks later ones before
    /// they would be rejected. Abandoned commands do not.
    #[tokio::test]
    async fn window_waits_for_the_oldest_and_evicts_abandoned_commands() {
        let sequencer = Arc::new(Sequencer::new(Uuid::nil(), 7));
        let mut slow = sequencer.next().await;
        for _ in 1..WINDOW {
            sequencer.next().await.settle();
        }
        let mut waiting = Box::pin(sequencer.next());
        let poll = |cx: &mut Context<'_>| Poll::Ready(waiting.as_mut().poll(cx).is_pending());
        assert!(std::future::poll_fn(poll).await, "the window is not limited");
        slow.settle();
        drop(slow);
        waiting.await.settle();

        let lost = sequencer.next().await.id();
        for _ in 0..WINDOW {
            sequencer.next().await.settle();
        }
        assert!(sequencer.next().await.lowest() > lost.serial, "a lost command stops all others");
    }
}
