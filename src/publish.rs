//! Brokerless publish/subscribe.
//!
//! [`Node::subscribe`] subscribes a node to subjects, and [`Node::publish`] sends a message to all
//! subscribers of its subject.
//!
//! > A subscription gets each publisher's messages in order and at most once. While both
//! > processes run, it misses none, unless a stated limit is exceeded. If it may have missed any,
//! > it is notified immediately.
//!
//! - A subscription is established when every linked publisher has confirmed it, except
//!   [unresponsive ones](Subscription::unconfirmed). A node that joins later is notified immediately.
//! - A publisher keeps up to 32 MiB of unacknowledged messages, and remembers a disconnected
//!   subscriber for five minutes. It waits for linked subscribers before that memory is full, and
//!   before it [stops](crate::Mesh::stop).
//! - A loss is reported to the subscriber at its position ([`Loss`]), and counted at the publisher
//!   ([`Node::subscribers`]). One that nobody can count is a [possible gap](Loss::is_possible_gap).
//! - A node does not receive its own messages, unless it opts in with [`Subscribe::echo`].
//! - A slow subscriber chooses the overflow policy: [`OnSlow`]. Its queue is bounded.
//!
//! A message reaches the subscriptions that exist when it is published. To serve later subscribers,
//! persist it in a topic of the log with [`Publish::keep`], and read it with
//! [`Subscribe::history`].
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
//! assert_eq!(shop.publish("orders.eu.paid", "a book").await?, 0, "no subscriber matches");
//!
//! let order = orders.next().await?.ok_or("the node has stopped")?;
//! assert_eq!((order.subject(), order.decode::<String>()?), ("orders.eu.created", "a book".into()));
//! # Ok(()) }
//! ```
//!
//! # Limits
//!
//! A node has up to 200,000 subscriptions, and serves up to 500,000 subscriptions of other nodes.
//! Each [added pattern](Subscription::add) counts as one.
//!
//! [`Node::publish`]: crate::Node::publish
//! [`Node::subscribe`]: crate::Node::subscribe
//! [`Node::subscribers`]: crate::Node::subscribers

pub use zmesh_node::publish::{
    History, Loss, Message, OnSlow, PatternId, Publications, Publish, PublishError, Subscribe,
    SubscribeError, SubscriberView, Subscription,
};
