//! The client side of consumer groups.

pub(in crate::log) mod ages;
mod changes;
pub(in crate::log) mod claim;
pub(in crate::log) mod consumer;
pub(in crate::log) mod dead_letters;
pub mod delivery;
pub(in crate::log) mod error;
mod failure_text;
mod fetching;
pub(in crate::log) mod group;
mod joined;
mod policy;
pub(in crate::log) mod receipt;
mod recent;
pub(in crate::log) mod worker;
