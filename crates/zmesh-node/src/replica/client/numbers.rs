//! Shell: The serial numbers of a client's session: which are in flight, and which outcomes it still wants.
//!
//! Uses no clock; a caller that has to wait for a serial waits in a future. Invariant: no serial is assigned
//! twice, and none in flight is below the lowest one that the replicas are told.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;
use uuid::Uuid;

use crate::replica::submission::CommandId;

/// The serials from the lowest one that is still wanted to the next one. The replicas keep as many results.
const WINDOW: u64 = 1_024;

/// One session.
#[derive(Debug)]
pub(super) struct Numbers {
    cluster: Uuid,
    session: u64,
    state: Mutex<State>,
    room: Notify,
    /// Callers that wait have a clone of this, and only the first of them has the lock and looks for room.
    queue: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Debug)]
struct State {
    next: u64,
    under_way: BTreeSet<u64>,
    /// Commands whose caller gave up without an outcome, which may be inquired later.
    lost: BTreeSet<u64>,
}

/// The serial of one command. If it is dropped without [`Number::settle`], the outcome is unknown.
#[derive(Debug)]
pub(super) struct Number {
    numbers: Arc<Numbers>,
    serial: u64,
    is_settled: bool,
}

impl Numbers {
    pub(super) fn new(cluster: Uuid, session: u64) -> Self {
        let state = State { next: 1, under_way: BTreeSet::new(), lost: BTreeSet::new() };
        Self {
            cluster,
            session,
            state: Mutex::new(state),
            room: Notify::new(),
            queue: Arc::default(),
        }
    }

    /// The cluster that has the session.
    pub(super) fn cluster(&self) -> Uuid {
        self.cluster
    }

    pub(super) fn session(&self) -> u64 {
        self.session
    }

    /// The next serial, as soon as there is room for one more. Callers get theirs in the order in which they came.
    pub(super) async fn next(self: &Arc<Self>) -> Number {
        let number = |serial| Number { numbers: Arc::clone(self), serial, is_settled: false };
        if Arc::strong_count(&self.queue) == 1
            && let Some(serial) = self.state.lock().take()
        {
            return number(serial);
        }
        let _first = Arc::clone(&self.queue).lock_owned().await;
        loop {
            let room = self.room.notified();
            tokio::pin!(room);
            room.as_mut().enable();
            if let Some(serial) = self.state.lock().take() {
                return number(serial);
            }
            room.await;
        }
    }

    /// The outcome of a lost command was found out after all.
    pub(super) fn found(&self, id: CommandId) {
        if id.session == self.session {
            self.state.lock().lost.remove(&id.serial);
        }
    }
}

impl State {
    /// The next serial, if there is room. To make room, outcomes of lost commands are given up, oldest first.
    fn take(&mut self) -> Option<u64> {
        while self.next - self.lowest() >= WINDOW {
            let lowest = self.lowest();
            if !self.lost.remove(&lowest) {
                return None;
            }
        }
        let serial = self.next;
        self.next += 1;
        self.under_way.insert(serial);
        Some(serial)
    }

    fn lowest(&self) -> u64 {
        let first = |of: &BTreeSet<u64>| of.first().copied().unwrap_or(self.next);
        first(&self.under_way).min(first(&self.lost))
    }
}

impl Number {
    pub(super) fn id(&self) -> CommandId {
        CommandId { session: self.numbers.session, serial: self.serial }
    }

    pub(super) fn cluster(&self) -> Uuid {
        self.numbers.cluster
    }

    /// The lowest serial that is wanted now; at most this one.
    pub(super) fn lowest(&self) -> u64 {
        self.numbers.state.lock().lowest()
    }

    /// Gives up the outcome of a lost command, if that is what keeps the replicas from forgetting later ones.
    /// Returns whether it did.
    pub(super) fn make_room(&self) -> bool {
        let mut state = self.numbers.state.lock();
        let lowest = state.lowest();
        state.lost.remove(&lowest)
    }

    /// The outcome is known, and is not wanted any more.
    pub(super) fn settle(&mut self) {
        self.is_settled = true;
    }
}

impl Drop for Number {
    fn drop(&mut self) {
        let mut state = self.numbers.state.lock();
        state.under_way.remove(&self.serial);
        if !self.is_settled {
            state.lost.insert(self.serial);
        }
        drop(state);
        self.numbers.room.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Poll, Waker};

    use super::*;

    /// What is under way or lost keeps the replicas from forgetting, and nothing else does.
    #[tokio::test]
    async fn lowest_is_the_oldest_that_is_under_way_or_lost() {
        let numbers = Arc::new(Numbers::new(Uuid::nil(), 7));
        let (mut first, second) = (numbers.next().await, numbers.next().await);
        let mut third = numbers.next().await;
        assert_eq!(first.id(), CommandId { session: 7, serial: 1 });
        first.settle();
        drop(first);
        assert_eq!(third.lowest(), 2);
        let lost = second.id();
        drop(second);
        assert_eq!(third.lowest(), 2, "somebody may inquire into it");
        numbers.found(CommandId { session: 8, ..lost });
        assert_eq!(third.lowest(), 2);
        numbers.found(lost);
        assert_eq!(third.lowest(), 3);
        third.settle();
        drop(third);
        assert_eq!(numbers.next().await.lowest(), 4);
    }

    /// Large responses fill a session long before its window is full.
    #[tokio::test]
    async fn lost_commands_make_room_and_those_under_way_do_not() {
        let numbers = Arc::new(Numbers::new(Uuid::nil(), 7));
        drop(numbers.next().await);
        let slow = numbers.next().await;
        drop(numbers.next().await);
        let refused = numbers.next().await;
        assert!(refused.make_room());
        assert!(!refused.make_room());
        assert_eq!(refused.lowest(), slow.serial);
    }

    /// Otherwise some of thousands of callers would wait until their deadline.
    #[tokio::test]
    async fn nobody_overtakes_a_caller_that_waits() {
        let numbers = Arc::new(Numbers::new(Uuid::nil(), 7));
        let slow = numbers.next().await;
        for _ in 1..WINDOW {
            numbers.next().await.settle();
        }
        let mut early = Box::pin(numbers.next());
        assert!(early.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        drop(slow);
        let (late, early) = tokio::join!(numbers.next(), early);
        assert_eq!((early.serial, late.serial), (WINDOW + 1, WINDOW + 2));
    }

    /// The replicas keep as many results and no more: one slow command stops the others before
    /// they are refused, and commands that were given up do not.
    #[tokio::test]
    async fn window_waits_for_the_oldest_and_forgets_what_was_given_up() {
        let numbers = Arc::new(Numbers::new(Uuid::nil(), 7));
        let mut slow = numbers.next().await;
        for _ in 1..WINDOW {
            numbers.next().await.settle();
        }
        let mut waiting = Box::pin(numbers.next());
        let poll = |cx: &mut Context<'_>| Poll::Ready(waiting.as_mut().poll(cx).is_pending());
        assert!(std::future::poll_fn(poll).await, "the window is not limited");
        slow.settle();
        drop(slow);
        waiting.await.settle();

        let lost = numbers.next().await.id();
        for _ in 0..WINDOW {
            numbers.next().await.settle();
        }
        assert!(numbers.next().await.lowest() > lost.serial, "a lost command stops all others");
    }
}
