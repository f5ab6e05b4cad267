//! Brokerless publish/subscribe.
//!
//! The page of `zmesh::publish` describes it for users.

mod allowance;
mod bridge;
mod counters;
mod error;
mod inbox;
mod kept;
mod message;
mod middleware;
mod path;
mod publisher;
mod screening;
mod selection;
mod sending;
mod service;
mod start;
mod subscriber;
mod subscription;
pub(crate) mod turns;
mod wire;

use std::time::Duration;

pub use bridge::{Bridge, Revision};
use bytes::Bytes;
pub use counters::Publications;
pub use error::{PublishError, SubscribeError};
pub use inbox::OnSlow;
pub use kept::History;
pub(crate) use kept::payload as kept_payload;
pub use message::{Loss, Message, PatternId};
pub use publisher::{SUBSCRIPTIONS_MAX, SUBSCRIPTIONS_SERVED_MAX, SubscriberView};
pub use sending::Publish;
use serde::Serialize;
use service::Service;
pub(crate) use start::start_service;
pub use subscription::{GROUP_BYTES_MAX, Subscribe, Subscription};
use zmesh_base::{NodeId, internals};
use zmesh_mesh::Mesh;

use crate::Node;
use zmesh_mesh::internals::*;

#[internals]
impl Node {
    /// Sends a message to all subscribers of its subject. Await the result to get the number of
    /// subscribers to which it was sent. Zero is not an error.
    ///
    /// A queue group counts as one. An absent subscriber is not included, although it gets the
    /// message when it returns. Publishing waits for a subscriber that uses [`OnSlow::Block`], and
    /// for a linked node that is far behind with its acknowledgements.
    ///
    /// # Errors
    ///
    /// [`PublishError`]: the message is invalid or not allowed, or the node has stopped.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future skips the subscribers that it is still waiting for, and counts that as a
    /// loss.
    pub fn publish<P: Serialize + ?Sized>(&self, subject: &str, payload: &P) -> Publish {
        Publish::new(Mesh::clone(self), subject, self.message_pack(payload))
    }

    /// Like [`publish`](Self::publish), with a payload of raw bytes.
    #[inline]
    pub fn publish_raw(&self, subject: &str, payload: impl Into<Bytes>) -> Publish {
        Publish::new(Mesh::clone(self), subject, self.raw(payload))
    }

    /// Waits until the known subscribers' nodes have acknowledged what this node has published so far.
    /// Returns the nodes that have not done so within `limit`, and those that have
    /// [missed](Loss::Missed) a message since the previous call.
    ///
    /// Unlike [`stop`](Mesh::stop), this waits beyond the ghost timeout.
    /// A subscriber that has crashed looks the same, but the earlier waits for it count
    /// against `limit`.
    /// Messages that were published [via](Publish::via) a peer are that peer's to deliver.
    ///
    /// # Cancel safety
    ///
    /// Safe to drop and to call again.
    #[must_use = "these nodes may lack messages"]
    pub async fn flush(&self, limit: Duration) -> Vec<NodeId> {
        Service::of(self).flush(self, limit).await
    }

    /// Subscribes to all subjects that match a pattern, with `*` for one word and `>` for the rest,
    /// as for handlers. Awaiting the result returns the [`Subscription`] once every linked
    /// publisher has confirmed it, or after [one second](Subscribe::timeout). It never fails
    /// because of another node.
    ///
    /// # Errors
    ///
    /// [`SubscribeError`]: no subscription was created.
    pub fn subscribe(&self, pattern: &str) -> Subscribe {
        Subscribe::new(Mesh::clone(self), pattern)
    }

    /// The subscriptions that this node serves, with their counts of sent and lost messages.
    /// Includes its own subscriptions with [`Subscribe::echo`].
    ///
    /// Subscribers behind a relay register only after this node's first publication, or after the
    /// first call of this method.
    pub fn subscribers(&self) -> Vec<SubscriberView> {
        Service::of(self).subscribers(self)
    }

    /// Sends the changes to subscriptions now instead of in the background. This node's own
    /// messages and [subscribers](Self::subscribers) reflect them when it returns.
    #[internal]
    pub(crate) fn announce_subscriptions(&self) {
        Service::of(self).send_updates(self);
    }

    /// This node's totals of published, received and lost messages.
    pub fn publications(&self) -> Publications {
        Service::of(self).publications()
    }
}
