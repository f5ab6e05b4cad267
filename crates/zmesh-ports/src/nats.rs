//! Shell: The NATS port. docs/guide/nats.md describes what it supports, and docs/internals/nats.md
//! how it maps to the mesh.
//!
//! A [`session`] decodes the operations of one client. The [`hub`] delivers messages between the
//! port's clients directly, by its [`subscriptions`] and into their [`outboxes`]. The
//! [`router`] exchanges messages with the rest of the mesh, and [`calls`] connects NATS requests
//! with calls in both directions. [`jetstream`] maps streams and consumers to the log.
//! Browsers reach the same sessions through a [`websocket`].

mod calls;
mod decoder;
mod frame;
mod fuzz;
mod headers;
mod hub;
mod inboxes;
mod info;
mod jetstream;
mod monitoring;
mod options;
mod outboxes;
mod permit;
mod port;
mod router;
mod service_error;
mod session;
mod shared;
mod subscriptions;
mod trie;
mod unanswered;
mod websocket;

pub use fuzz::fuzz;
pub use options::{Options, TlsMode};
pub(crate) use port::{Nats, NatsSetup};
