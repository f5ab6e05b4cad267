//! Decides whether busy polling pays. Nodes poll their sockets, and replicas their disk writes.
//!
//! Pure.

mod contention;
mod saturation;

pub use contention::Contention;
pub use saturation::Saturation;
