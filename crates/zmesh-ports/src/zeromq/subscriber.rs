//! Shell: Sends publications to a SUB socket.
//!
//! All its subscriptions share one queue, which keeps each publisher's order. Like a PUB socket,
//! the port drops messages rather than wait for a slow subscriber; the node counts them.
//!
//! A prefix rarely equals a rule's pattern, and ZeroMQ cannot refuse a subscription. So the port
//! subscribes as the node, and a socket gets those messages that its identity may subscribe to.

use std::pin::pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tokio::sync::watch;
use zmesh_node::__private::{add_unconfirmed, with_prefix};
use zmesh_node::internals::*;

use super::decoder::ZmtpInput;
use super::peer::{BATCH_BYTES, ZmqPeer};
use super::prefixes::{PREFIX_BYTES_MAX, SocketPrefixes, pattern};
use super::publication;
use super::request::quoted;
use super::shared::{Shared, outcome};
use crate::access::{Rights, Verb};
use crate::error::Effect;
use crate::memory::Priority;
use crate::port::charge::Charge;
use crate::port::payload::for_client;
use crate::port::problem::Problem;
use crate::port::socket::Ended;
use crate::publish::{Loss, Message, PatternId, SubscribeError, Subscription};

/// The queue limit per socket. Beyond it, the oldest messages are dropped.
const QUEUED_BYTES_MAX: usize = 64 << 20;
/// The most messages that are handled before the socket's input is read again.
const BATCH_MESSAGES: usize = 1_024;

/// The subscriptions of one socket.
struct ZmqSubscriber<'a> {
    shared: &'a Shared,
    /// `None` until the first subscription.
    messages: Option<Subscription>,
    prefixes: SocketPrefixes<PatternId>,
    charge: Charge,
    rights: Rights,
}

/// Serves the socket until it disconnects, or until the port stops and the queue is empty.
pub(super) async fn serve(
    shared: &Shared,
    peer: &mut ZmqPeer<'_>,
    mut stop: watch::Receiver<()>,
) -> Result<(), Ended> {
    let mut changes = peer.caller.changes();
    let rights = peer.caller.credentials().rights();
    let prefixes = SocketPrefixes::new();
    let charge = Charge::default();
    let mut subscriber = ZmqSubscriber { shared, messages: None, prefixes, charge, rights };
    loop {
        tokio::select! {
            biased;
            () = changes.arrival() => {
                changes.take();
                subscriber.rights = peer.caller.credentials().rights();
            }
            decoded = peer.next() => subscriber.change(peer, decoded?).await,
            next = subscriber.next() => {
                let Some(next) = next else { return Ok(()) };
                subscriber.deliver_batch(peer, next);
                peer.flush().await?;
                tokio::task::consume_budget().await;
            }
            _ = stop.changed() => return Ok(()),
        }
    }
}

impl ZmqSubscriber<'_> {
    /// Applies a subscription or a cancellation: a command, or in ZMTP 3.0 a message.
    async fn change(&mut self, peer: &mut ZmqPeer<'_>, decoded: ZmtpInput) {
        let (prefix, subscribes) = match decoded {
            ZmtpInput::Subscription { prefix, subscribes } => (prefix, subscribes),
            ZmtpInput::Message(frames) => match &frames[..] {
                [frame] if matches!(frame[..], [0 | 1, ..]) => (frame.slice(1..), frame[0] == 1),
                _ => return,
            },
            ZmtpInput::Answer(_) | ZmtpInput::Metadata(_) => return,
        };
        if subscribes {
            let clock = peer.caller.clock();
            let started = clock.now();
            let subscribed = self.subscribe(peer, &prefix).await;
            let took = clock.now().saturating_since(started);
            peer.caller.traffic().count("subscribe", outcome(&subscribed), took);
            if let Err(problem) = subscribed {
                self.shared.warn(peer, "refused a subscription of a ZeroMQ socket", &problem);
            }
        } else if let (Some(id), Some(messages)) =
            (self.prefixes.remove(&prefix), &mut self.messages)
        {
            messages.remove(id);
        }
        let memory = self.prefixes.memory(0);
        let _shrinks = self.charge.set(peer.caller, Priority::Subscription, memory);
    }

    async fn subscribe(&mut self, peer: &mut ZmqPeer<'_>, prefix: &[u8]) -> Result<(), Problem> {
        if self.prefixes.contains(prefix) {
            return Ok(());
        }
        let (pattern, start) = pattern(prefix).ok_or_else(|| {
            Problem::invalid(format!(
                "the prefix {} has more than {PREFIX_BYTES_MAX} bytes",
                quoted(prefix)
            ))
        })?;
        // The subscription stays, because the socket would not repeat it once a rule allows it.
        if !self.rights.overlaps(Verb::Subscribe, &pattern)
            && let Err(problem) =
                peer.caller.credentials().require(Verb::Subscribe, pattern.as_bytes())
        {
            self.shared.warn(peer, "a subscription of a ZeroMQ socket gets nothing", &problem);
        }
        self.charge.set(peer.caller, Priority::Subscription, self.prefixes.memory(1))?;
        let id = self.add(&pattern, &start).await;
        let id = id.map_err(|error| Problem::new(error.code(), Effect::None, error.to_string()))?;
        self.prefixes.insert(prefix, id);
        Ok(())
    }

    /// ZeroMQ confirms no subscription, so only the first waits for the publishers.
    async fn add(&mut self, pattern: &str, start: &str) -> Result<PatternId, SubscribeError> {
        if let Some(messages) = &mut self.messages {
            return add_unconfirmed(messages, pattern, start);
        }
        // All sockets of this port publish as this node, and must receive each other's messages.
        let first = with_prefix(self.shared.node.itself().subscribe(pattern), start).echo();
        self.messages = Some(first.queue(usize::MAX, QUEUED_BYTES_MAX).await?);
        Ok(PatternId::FIRST)
    }

    /// Waits for a message or a loss; `None` once the node has stopped. Cancel safe.
    async fn next(&mut self) -> Option<Result<Message, Loss>> {
        match &mut self.messages {
            Some(messages) => messages.next().await.transpose(),
            None => std::future::pending().await,
        }
    }

    /// Buffers `first`, and some of the messages that are queued behind it.
    fn deliver_batch(&mut self, peer: &mut ZmqPeer<'_>, first: Result<Message, Loss>) {
        self.deliver(peer, first);
        for _ in 1..BATCH_MESSAGES {
            if peer.unsent() >= BATCH_BYTES {
                return;
            }
            let next = pin!(self.next()).poll(&mut Context::from_waker(Waker::noop()));
            let Poll::Ready(Some(next)) = next else { return };
            self.deliver(peer, next);
        }
    }

    fn deliver(&self, peer: &mut ZmqPeer<'_>, next: Result<Message, Loss>) {
        let problem = match next {
            Ok(message) if !self.rights.allows(Verb::Subscribe, message.subject()) => return,
            Ok(message) => {
                let payload = for_client(peer.caller, message.format, message.payload.clone());
                let frames =
                    payload.map(|it| publication::split(message.subject(), it, &message.headers));
                let first =
                    frames.as_ref().map_or_else(|_| message.subject().as_bytes(), |it| &it[0]);
                if !self.prefixes.wants(first, message.pattern) {
                    return;
                }
                let Err(problem) = frames.and_then(|frames| peer.put(&frames)) else { return };
                peer.caller.traffic().count("deliver", "refused", Duration::ZERO);
                problem
            }
            Err(loss) if !loss.is_possible_gap() => {
                Problem::new(loss.code(), Effect::None, loss.to_string())
            }
            Err(_) => return,
        };
        self.shared.warn(peer, "a ZeroMQ subscriber has missed messages", &problem);
    }
}
