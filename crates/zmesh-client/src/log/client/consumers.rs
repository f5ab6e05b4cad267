//! The client side of consumer groups.

pub(in crate::client::log) mod ages;
mod changes;
pub(in crate::client::log) mod claim;
pub(in crate::client::log) mod consumer;
pub(in crate::client::log) mod dead_letters;
pub(in crate::client::log) mod delivery;
pub(in crate::client::log) mod error;
mod failure_text;
mod fetching;
pub(in crate::client::log) mod group;
mod joined;
mod policy;
pub(in crate::client::log) mod receipt;
mod recent;
pub(in crate::client::log) mod worker;
