//! The index of a group of topics, whose records are in the replicated log only.
//!
//! Pure.

pub(crate) mod ages;
pub(crate) mod extent;
pub(crate) mod key_offsets;
pub(crate) mod points;
