//! Shell: The work that JetStream has in progress for one connection.
//!
//! Publications, acknowledgements and requests take different ways to the log. Each holds a
//! [`WorkTicket`] until it is done, so that a request can wait for those before it, and a session
//! can stop reading from a client that is too far ahead.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::{Notify, watch};

/// The bytes in progress at which a session waits.
const BYTES_MAX: usize = 2 << 20;

#[derive(Default)]
pub(in crate::nats) struct ClientWorkload {
    gauge: Arc<WorkGauge>,
    /// Each ticket since the last barrier has a receiver.
    recent: watch::Sender<()>,
}

#[derive(Default)]
struct WorkGauge {
    bytes: AtomicUsize,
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

    pub(in crate::nats) fn is_full(&self) -> bool {
        self.gauge.bytes.load(Ordering::Relaxed) > BYTES_MAX
    }

    /// Waits until the session may read on.
    pub(in crate::nats) fn relieved(&self) -> impl Future<Output = ()> + use<> {
        Arc::clone(&self.gauge).falls_to(BYTES_MAX / 2)
    }

    pub(in crate::nats) fn finished(&self) -> impl Future<Output = ()> + use<> {
        Arc::clone(&self.gauge).falls_to(0)
    }
}

impl WorkGauge {
    async fn falls_to(self: Arc<Self>, bytes: usize) {
        while self.bytes.load(Ordering::Relaxed) > bytes {
            self.fallen.notified().await;
        }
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
        self.gauge.fallen.notify_one();
    }
}
