//! How a node reaches its peers: one ROUTER socket that listens, and one DEALER for each peer.
//!
//! [`Kind`] chooses between the native implementation of ZMTP, which is the default, and libzmq.
//! Tests can use a network in [`memory`].

pub mod memory;

pub use zmesh_transport::transport::{BindError, Counters, Kind, Options, Transport};
