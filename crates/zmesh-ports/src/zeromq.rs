//! The ZeroMQ port: serves plain sockets, which know nothing of the mesh's envelope. See
//! docs/guide/zeromq.md.
//!
//! One address serves all socket types. The port reads a socket's type in the handshake, answers
//! with the matching one, and runs the loop of the socket's [`role`]. Programs that know
//! nothing of subjects either have an address for each subject: see [`bridge`].

mod admission;
mod assignments;
mod bridge;
mod decoder;
mod delivery;
mod fuzz;
mod multipart;
mod operations;
mod peer;
mod pools;
mod port;
mod prefixes;
mod publication;
mod publisher;
mod request;
mod requester;
mod role;
mod shared;
mod subscriber;
mod worker;

pub(crate) use bridge::ZmqBridges;
pub use bridge::{ZmqBridge, ZmqSocketType};
pub use fuzz::fuzz;
pub(crate) use port::ZeroMq;
