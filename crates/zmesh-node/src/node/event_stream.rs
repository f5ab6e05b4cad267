//! Shell: The stream of events of a node and its peers.

use std::future::poll_fn;
#[cfg(feature = "stream")]
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::sync::broadcast;

use super::{Event, PeerInfo};
use crate::pending::Pending;

/// A stream of events with a limited memory.
#[derive(Debug)]
pub struct Events {
    /// None while the next event is waited for.
    receiver: Option<broadcast::Receiver<Event>>,
    waiting: Pending<(broadcast::Receiver<Event>, Result<Event, broadcast::error::RecvError>)>,
    /// The last event has been taken. The channel lives on with the handles of the node.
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

impl Events {
    pub(super) fn new(receiver: broadcast::Receiver<Event>, ended: bool) -> Self {
        Self { receiver: Some(receiver), waiting: Pending::default(), ended }
    }

    /// The next event; none after the node has stopped.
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

    /// Forgets the events that have not been taken, also that of the node's stop.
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
                let mut receiver = receiver.expect("it is here unless it is waited with");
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

    /// The next join of a peer, skipping everything else; none after the node has stopped.
    ///
    /// # Errors
    ///
    /// As [`next`](Self::next).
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
