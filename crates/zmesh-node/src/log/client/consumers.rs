//! The client side of consumer groups.

pub(in crate::log) mod ages;
mod changes;
pub(in crate::log) mod claim;
mod consumer;
pub(in crate::log) mod dead_letters;
pub(in crate::log) mod delivery;
pub(in crate::log) mod error;
mod fetching;
pub(in crate::log) mod group;
pub(in crate::log) mod member;
mod policy;
pub(in crate::log) mod receipt;
mod recent;
pub(in crate::log) mod worker;
