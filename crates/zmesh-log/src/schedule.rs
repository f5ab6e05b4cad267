//! Scheduled records, which are appended to their topic when they are due.
//!
//! A tick finds that records are due. The leader then reads them from the Raft log and proposes
//! them again in a release, so that the topic's index stays in log order.

pub mod payloads;
pub(crate) mod pending;
pub(crate) mod release;

pub(crate) use zmesh_commands::log::schedule::*;
