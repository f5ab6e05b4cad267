//! Shell: The work that JetStream has in progress for one connection.
//!
//! Publications, acknowledgements and requests take different ways to the log. Each holds a
//! [`WorkTicket`] until it is done, so that a request can wait for those before it, and a session
//! can stop reading from a client that is too far ahead.
//!
//! The connection carries core messages too. So its session waits only for a log that makes progress,
//! and reads on during an election or an outage, as far as there is memory.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::timeout;
use zmesh_base::limit::NATS_BACKLOG_BYTES;

use crate::memory::{Budget, Priority};
use crate::port::charge::FREE_BYTES;

/// The bytes in progress that keep the log busy. A session waits at twice that.
const WINDOW_BYTES: usize = 1 << 20;
/// How long a session waits for a log that finishes none of its work.
const STALL_TIME: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(in crate::nats) struct ClientWorkload {
    gauge: Arc<WorkGauge>,
    /// The fewest bytes in progress since the last stall.
    low_water_mark: usize,
    /// Each ticket since the last barrier has a receiver.
    recent: watch::Sender<()>,
}

#[derive(Default)]
struct WorkGauge {
    bytes: AtomicUsize,
    /// Whether a wait has timed out, and no ticket was returned since.
    is_stalled: AtomicBool,
    fallen: Notify,
}

/// One message in progress.
pub(super) struct WorkTicket {
    gauge: Arc<WorkGauge>,
    bytes: usize,
    order: Option<watch::Receiver<()>>,
}

impl ClientWorkload {
    pub(super) fn ticket(&self, bytes: usize) -> WorkTicket {
        self.gauge.bytes.fetch_add(bytes, Ordering::Relaxed);
        WorkTicket { gauge: Arc::clone(&self.gauge), bytes, order: Some(self.recent.subscribe()) }
    }

    /// Returns a ticket when the earlier ones are done. It counts from the call.
    pub(super) fn ticket_in_turn(
        &mut self,
        bytes: usize,
    ) -> impl Future<Output = WorkTicket> + use<> {
        let earlier = std::mem::take(&mut self.recent);
        let ticket = self.ticket(bytes);
        async move {
            earlier.closed().await;
            ticket
        }
    }

    /// Whether the session has to wait until it is [relieved](Self::relieved).
    pub(in crate::nats) fn is_full(&mut self, budget: &Budget) -> bool {
        let bytes = self.gauge.bytes();
        if bytes < self.low_water_mark || self.gauge.is_stalled.load(Ordering::Relaxed) {
            self.low_water_mark = bytes;
        }
        let is_ahead = bytes > 2 * WINDOW_BYTES && bytes >= self.low_water_mark + WINDOW_BYTES;
        is_ahead || !self.gauge.may_grow(budget)
    }

    /// Waits until the session may read on. It waits for more than it will read, so a backlog shrinks.
    pub(in crate::nats) fn relieved(&self, budget: &Budget) -> impl Future<Output = ()> + use<> {
        let gauge = Arc::clone(&self.gauge);
        let budget = budget.clone();
        let target = gauge.bytes().saturating_sub(2 * WINDOW_BYTES).max(WINDOW_BYTES);
        async move {
            while gauge.bytes() > target || !gauge.may_grow(&budget) {
                if timeout(STALL_TIME, gauge.fallen.notified()).await.is_err()
                    && gauge.may_grow(&budget)
                {
                    return gauge.is_stalled.store(true, Ordering::Relaxed);
                }
            }
        }
    }

    /// Waits until the publications and acknowledgements so far are done.
    pub(in crate::nats) async fn barrier(&mut self) {
        self.ticket_in_turn(0).await;
    }

    pub(in crate::nats) fn finished(&self) -> impl Future<Output = ()> + use<> {
        let gauge = Arc::clone(&self.gauge);
        async move {
            while gauge.bytes() > 0 {
                gauge.fallen.notified().await;
            }
        }
    }
}

impl WorkGauge {
    fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// A connection's limit falls with the free memory, as in a switch with a shared buffer. So one gets
    /// at most half of the budget, and all together leave a quarter for reading other messages.
    fn may_grow(&self, budget: &Budget) -> bool {
        let usage = budget.usage(Priority::Request);
        let free = (usage.limit / 4 * 3).saturating_sub(usage.used);
        self.bytes() < free.saturating_mul(2).clamp(FREE_BYTES, NATS_BACKLOG_BYTES)
    }
}

impl WorkTicket {
    /// Lets later requests run alongside this one.
    pub(super) fn end_turn(&mut self) {
        self.order = None;
    }
}

impl Drop for WorkTicket {
    fn drop(&mut self) {
        self.gauge.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        self.gauge.is_stalled.store(false, Ordering::Relaxed);
        self.gauge.fallen.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    /// Adds the messages of 1 MiB that a session reads before it waits.
    fn fill(workload: &mut ClientWorkload, budget: &Budget, tickets: &mut Vec<WorkTicket>) {
        while !workload.is_full(budget) {
            tickets.push(workload.ticket(1 << 20));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn backlog_grows_in_a_stall_and_shrinks_with_progress() {
        let mut workload = ClientWorkload::default();
        let budget = Budget::new(1 << 30);
        let mut tickets = Vec::new();
        fill(&mut workload, &budget, &mut tickets);
        assert_eq!(tickets.len(), 3);
        workload.relieved(&budget).await;
        fill(&mut workload, &budget, &mut tickets);
        assert_eq!(tickets.len(), 128);
        for _ in 0..200 {
            let progress = async {
                while tickets.pop().is_some() {
                    sleep(STALL_TIME / 2).await;
                }
            };
            tokio::select! {
                () = workload.relieved(&budget) => {}
                () = progress => panic!("the log has run out of work"),
            }
            fill(&mut workload, &budget, &mut tickets);
        }
        assert_eq!(tickets.len(), 3);
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_connections_leave_a_part_of_the_budget() {
        let budget = Budget::new(100 << 20);
        let mut held = Vec::new();
        for _ in 0..100 {
            let mut workload = ClientWorkload::default();
            while !workload.is_full(&budget)
                || timeout(10 * STALL_TIME, workload.relieved(&budget)).await.is_ok()
            {
                let memory = budget.try_reserve(2_000, Priority::Request).unwrap();
                held.push((workload.ticket(memory.bytes()), memory));
            }
            let usage = budget.usage(Priority::Request);
            assert!((49..80).contains(&(100 * usage.used / usage.limit)), "{usage:?}");
        }
    }
}
