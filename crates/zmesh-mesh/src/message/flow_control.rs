//! Shell: Flow-controlled ticks, which wait for capacity in the sender's queue and at the
//! receiver's handlers.
//!
//! A flow-controlled tick is sent as a request to a system subject, and the receiver acknowledges
//! it when the handler has started. A sender has a limited [window] of unacknowledged ticks per
//! link and subject. The wire protocol makes this optional: a program without it gets ordinary
//! ticks, and the sender then waits only for its own queue.

pub(crate) mod lines;
pub(crate) mod window;

use std::fmt;
use std::future::IntoFuture;
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use smol_str::SmolStr;
use zmesh_base::NodeId;

use super::body::{Encoded, header_methods};
use super::sending::{Sending, SendsOnce};
use crate::error::TickError;
use crate::mesh::Mesh;
use crate::shared::Shared;

/// The subject of the probe for whether a node acknowledges flow-controlled ticks.
pub(crate) const FLOW_CONTROL_SUBJECT: &str = "_tick";

impl Mesh {
    /// Sends a one-way message like [`tick`](Self::tick), but with backpressure: waits while this
    /// node's send queue or the peer's handler queue is full.
    ///
    /// A sender that awaits each tick therefore cannot outrun the handler for long, and none of its
    /// ticks is dropped for lack of capacity. It is up to 64 ticks ahead of a slow handler, and up
    /// to 4,096 of one that keeps up.
    ///
    /// # Errors
    ///
    /// The same as for [`tick`](Self::tick); nothing was sent. [`TickError::Full`] means that no
    /// capacity became free before the timeout, which is the node's request timeout unless
    /// [`TickWait::timeout`] is called.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped before it is done, the message was not sent.
    pub fn tick_wait<P>(&self, to: impl AsRef<str>, subject: &str, payload: &P) -> TickWait
    where
        P: Serialize + ?Sized,
    {
        TickWait {
            shared: Arc::clone(&self.handle.shared),
            to: to.as_ref().into(),
            subject: subject.into(),
            body: self.message_pack(payload),
            timeout: self.handle.request_timeout,
        }
    }
}

/// A tick that is sent when it is awaited. See [`Mesh::tick_wait`].
#[must_use = "the tick is sent when it is awaited"]
pub struct TickWait {
    shared: Arc<Shared>,
    to: SmolStr,
    subject: SmolStr,
    body: Encoded,
    timeout: Duration,
}

impl TickWait {
    /// Waits for capacity at most this long [default: the node's request timeout].
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    header_methods!();

    /// Sends the tick, unless it has to wait.
    #[inline]
    fn try_send(&self) -> Result<(), TickError> {
        let body = self.body.as_ref().map_err(|invalid| TickError::Invalid(invalid.clone()))?;
        let message = body.message(&self.subject, false);
        self.shared.send_tick(|core, now| core.flow_controlled_tick(now, &self.to, message))
    }

    /// Sends the tick after those that have been waiting for the same window.
    async fn send_later(self, peer: NodeId) -> Result<(), TickError> {
        let Self { shared, to, subject, body, timeout } = self;
        let body = body.map_err(TickError::Invalid)?;
        let message = body.message(&subject, false);
        let line = shared.waiting_ticks.of(&peer, &subject);
        let send = async {
            let _turn = line.lock().await;
            let sent =
                shared.until(|core, now| match core.flow_controlled_tick(now, &to, message) {
                    Err(TickError::Full { .. }) => None,
                    result => Some(result),
                });
            sent.await
        };
        let sent = tokio::time::timeout(timeout, send).await;
        sent.unwrap_or(Err(TickError::Full { peer }))
    }
}

impl SendsOnce for TickWait {
    type Output = Result<(), TickError>;

    #[inline]
    fn bytes(&self) -> usize {
        self.body.as_ref().map_or(0, |body| body.payload.len())
    }

    #[inline]
    fn attempt(&mut self) -> Option<Self::Output> {
        let sent = self.try_send();
        if matches!(sent, Err(TickError::Full { .. })) { None } else { Some(sent) }
    }

    async fn wait(self) -> Self::Output {
        match self.try_send() {
            Err(TickError::Full { peer }) => self.send_later(peer).await,
            sent => sent,
        }
    }
}

impl IntoFuture for TickWait {
    type Output = Result<(), TickError>;
    type IntoFuture = Sending<Self>;

    #[inline]
    fn into_future(self) -> Sending<Self> {
        Sending::new(self)
    }
}

impl fmt::Debug for TickWait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TickWait").field("subject", &self.subject).finish_non_exhaustive()
    }
}
