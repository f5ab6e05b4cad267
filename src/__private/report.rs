//! Charts and resource usage for benchmark reports, shared by `zmesh bench` and `benches/`.
//!
//! This module is not part of the public API.

pub mod chart;
pub mod usage;
