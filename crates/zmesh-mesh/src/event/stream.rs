//! Shell: The stream of events of a node and its peers.

use std::future::poll_fn;
#[cfg(feature = "stream")]
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::sync::broadcast;
use zmesh_base::internals;
use zmesh_base::pending::Pending;

use super::Event;
use crate::link::identity::PeerInfo;

/// A stream of events with a bounded buffer.
#[derive(Debug)]
pub struct Events {
    /// `None` while a receive is pending.
    receiver: Option<broadcast::Receiver<Event>>,
    waiting: Pending<(broadcast::Receiver<Event>, Result<Event, broadcast::error::RecvError>)>,
    /// Whether the final event was returned. The channel itself stays open as long as the node's
    /// handles exist.
    ended: bool,
}

/// A subscriber did not keep up.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("{missed} events were missed")]
pub struct Lagged {
    /// Events that are lost to this subscriber.
    pub missed: u64,
}

#[cfg(feature = "stream")]
impl futures_core::Stream for Events {
    type Item = Result<Event, Lagged>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.poll_event(cx).map(Result::transpose)
    }
}

#[internals]
impl Events {
    pub(crate) fn new(receiver: broadcast::Receiver<Event>, ended: bool) -> Self {
        Self { receiver: Some(receiver), waiting: Pending::default(), ended }
    }

    /// Returns the next event; `None` after the node has stopped.
    ///
    /// # Errors
    ///
    /// [`Lagged`] once for every gap; the events after the gap follow.
    ///
    /// # Cancel safety
    ///
    /// No event is lost if the future is dropped.
    pub async fn next(&mut self) -> Result<Option<Event>, Lagged> {
        poll_fn(|cx| self.poll_event(cx)).await
    }

    /// Waits for an event, and passes all that have arrived to `take`, so that a busy node handles
    /// more of them per step. Returns `false` once the node has stopped. Cancel safe.
    #[internal]
    pub(crate) async fn take_all(&mut self, mut take: impl FnMut(Result<Event, Lagged>)) -> bool {
        poll_fn(|cx| {
            let mut result = Poll::Pending;
            while let Poll::Ready(next) = self.poll_event(cx) {
                let Some(next) = next.transpose() else { return Poll::Ready(false) };
                take(next);
                result = Poll::Ready(true);
            }
            result
        })
        .await
    }

    /// Discards all buffered events, including `Stopped`.
    #[internal]
    pub(crate) fn forget(&mut self) {
        self.receiver = self.receiver.as_ref().map(broadcast::Receiver::resubscribe);
    }

    fn poll_event(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Event>, Lagged>> {
        if self.ended {
            return Poll::Ready(Ok(None));
        }
        let receiver = &mut self.receiver;
        let (receiver, received) = ready!(self.waiting.poll(cx, || {
            let receiver = receiver.take();
            async move {
                let mut receiver =
                    receiver.expect("the receiver is present unless a receive is pending");
                let received = receiver.recv().await;
                (receiver, received)
            }
        }));
        self.receiver = Some(receiver);
        Poll::Ready(match received {
            Ok(event) => {
                self.ended = event == Event::Stopped;
                Ok(Some(event))
            }
            Err(broadcast::error::RecvError::Closed) => Ok(None),
            Err(broadcast::error::RecvError::Lagged(missed)) => Err(Lagged { missed }),
        })
    }

    /// Returns the next peer that joins, skipping other events; `None` after the node has stopped.
    ///
    /// # Errors
    ///
    /// The same as for [`next`](Self::next).
    ///
    /// # Cancel safety
    ///
    /// No join is lost if the future is dropped.
    pub async fn next_joined(&mut self) -> Result<Option<PeerInfo>, Lagged> {
        while let Some(event) = self.next().await? {
            if let Event::PeerJoined { peer, .. } = event {
                return Ok(Some(peer));
            }
        }
        Ok(None)
    }
}
