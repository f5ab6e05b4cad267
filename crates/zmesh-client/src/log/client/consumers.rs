//! The client side of consumer groups.

pub(crate) mod ages;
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
pub(crate) mod policy;
pub(crate) mod receipt;
mod recent;
pub(crate) mod worker;
