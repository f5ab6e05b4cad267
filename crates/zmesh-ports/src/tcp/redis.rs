//! Shell: The port for clients of Redis. docs/reference/redis.md says what they get.
//!
//! A [`session`] takes commands from its [`socket`]. Those for keys go to the [`store`] in batches, and run on
//! every replica; those for [`topics`] and [`channels`] go to the log and the mesh; the rest is answered here.

mod about;
mod channels;
mod clients;
mod decoder;
mod port;
mod request;
mod scripts;
mod session;
mod socket;
mod store;
mod topics;
mod waiters;

pub(super) use port::Port;
pub(super) use session::serve;
