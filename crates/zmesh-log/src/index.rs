//! The index of a Raft group's topics, whose records are stored only in the Raft log.
//!
//! Pure.

pub(crate) mod ages;
pub(crate) mod extent;
pub(crate) mod key_offsets;
pub(crate) mod points;
