//! The values that flags, configuration files and environment variables have in common.

#![cfg_attr(not(feature = "server"), allow(dead_code, unreachable_pub, unused_imports))]

mod label;
mod peer;
mod period;
mod preset;
mod size;

pub use label::{InvalidLabel, Label};
pub use peer::PeerAddress;
pub use period::{InvalidPeriod, Period, has_ambiguous_unit};
pub use preset::Preset;
pub use size::{InvalidSize, Size};
