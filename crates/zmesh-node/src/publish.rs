//! Publish and subscribe: messages for whoever wants them, without a broker.
//!
//! [`Node::subscribe`] says which subjects a node wants, and [`Node::publish`] sends a message to everybody
//! who does.
//!
//! - **No first message is lost.** A subscription is there when every linked publisher has confirmed it. A
//!   node that joins later is told at once.
//! - **A reconnect forgets nothing.** A publisher remembers a lost subscriber for five minutes, and says how
//!   many messages it missed when it returns.
//! - **Every loss is told** to the subscriber at its place in the stream ([`Loss`]), and counted at the
//!   publisher ([`Node::subscribers`]).
//! - Messages of one publisher arrive in order, each once. What a node publishes does not come back to it,
//!   unless it asks for that: [`Subscribe::echo`].
//! - **A slow subscriber chooses** what happens: [`OnSlow`]. Its queue has a limit.
//!
//! A message reaches those that subscribe when it is published. For those that come later it can be kept in a
//! topic of the log: [`Publish::keep`], [`Subscribe::history`]. Nodes of earlier builds take no part, and are
//! sent nothing.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use std::time::Duration;
//! use zmesh::{Node, route::Filter};
//!
//! let shop = Node::builder("shop").bind("tcp://127.0.0.1:0").start()?;
//! let mailer = Node::builder("mailer").connect(shop.address().ok_or("not bound")?).start()?;
//! mailer.wait_for_peers(&Filter::any(), 1, Duration::from_secs(5)).await?;
//!
//! let mut orders = mailer.subscribe("orders.*.created").await?;
//! assert_eq!(shop.publish("orders.eu.created", "a book").await?, 1);
//! assert_eq!(shop.publish("orders.eu.paid", "a book").await?, 0, "nobody wants to know");
//!
//! let order = orders.next().await?.ok_or("the node has stopped")?;
//! assert_eq!((order.subject(), order.decode::<String>()?), ("orders.eu.created", "a book".into()));
//! # Ok(()) }
//! ```
//!
//! # Limits
//!
//! A node has up to 10,000 subscriptions, and serves up to 250,000 of others.

mod error;
mod inbox;
mod index;
mod kept;
mod message;
mod publisher;
mod sending;
mod service;
mod start;
mod subscriber;
mod subscription;
mod wire;

use bytes::Bytes;
use serde::Serialize;

pub use error::{PublishError, SubscribeError};
pub use inbox::OnSlow;
pub use kept::History;
pub use message::{Loss, Message};
pub use publisher::{SUBSCRIPTIONS_MAX, SUBSCRIPTIONS_SERVED_MAX, SubscriberView};
pub use sending::Publish;
pub(crate) use start::take_part;
pub use subscription::{GROUP_BYTES_MAX, Subscribe, Subscription};

use service::Service;

use crate::node::Node;

impl Node {
    /// Sends a message to everybody who subscribes to its subject; await it to get how many these are. Zero
    /// is an answer, not an error.
    ///
    /// A queue group counts as one. Those for whom there is no room are not counted, but the loss is. It only
    /// waits for subscribers that asked for it with [`OnSlow::Block`].
    ///
    /// # Errors
    ///
    /// [`PublishError`]: the message is invalid, or the node has stopped.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future gives up the subscribers that it waits for, and counts that as a loss.
    pub fn publish<P: Serialize + ?Sized>(&self, subject: &str, payload: &P) -> Publish {
        Publish::new(self.clone(), subject, self.message_pack(payload))
    }

    /// As [`publish`](Self::publish), with a payload of raw bytes.
    pub fn publish_raw(&self, subject: &str, payload: impl Into<Bytes>) -> Publish {
        Publish::new(self.clone(), subject, self.raw(payload))
    }

    /// Subscribes to all subjects that match a pattern, with `*` for one word and `>` for the rest, as
    /// handlers have them. Await it to get the [`Subscription`]: then every linked publisher knows of it.
    ///
    /// # Errors
    ///
    /// [`SubscribeError`]: there is no subscription.
    pub fn subscribe(&self, pattern: &str) -> Subscribe {
        Subscribe::new(self.clone(), pattern)
    }

    /// The subscriptions of other nodes as this one knows them, with the messages that each was sent and has
    /// lost; also its own with [`Subscribe::echo`].
    pub fn subscribers(&self) -> Vec<SubscriberView> {
        Service::of(self).subscribers(self)
    }
}
