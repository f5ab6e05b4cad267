//! The ZeroMQ port: serves plain sockets, which know nothing of the mesh's envelope. See
//! docs/guide/zeromq.md.
//!
//! One address serves all socket types. The port reads a socket's type in the handshake, answers
//! with the matching one, and runs the loop of the socket's [`role`].

mod assignments;
mod decoder;
mod fuzz;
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

pub use fuzz::fuzz;
pub(crate) use port::ZeroMq;
