//! [`Node`]: the mesh with the services that also need the clients of the data.
//!
//! A subscription can replay a topic ([`publish`]), the access policy is in the store ([`access`]), and
//! a join token adds a key to that policy ([`join`]). [`Builder`] starts a node with all of them.
//! Without the feature `replica`, this is the light library, which has no storage.
//!
//! This is an internal layer. Use the `zmesh` crate, which re-exports the public API.

pub mod __private;
pub mod access;
mod builder;
pub mod internals;
pub mod join;
mod nats_streams;
mod node;
pub mod publish;
mod redis_clients;
pub mod status;
pub mod subject;

pub use builder::{Builder, IntoAddress};
pub use node::Node;
