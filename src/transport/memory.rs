//! An in-process network for simulations and for users' tests.
//!
//! Each [`Network`] is independent, and an [`Address`] is only a name within it. A network can
//! delay and drop messages and partition its transports, called stations. All random choices derive
//! from the network's seed. Delays use tokio's clock, so a test with paused time does not wait. A
//! simulation with several runtimes can set the time manually instead.
//!
//! This file is the I/O shell; the logic is in `core`, which is pure.
//!
//! [`Address`]: crate::Address

pub use zmesh_transport::transport::memory::{Faults, MemoryTransport, Network, Station};
