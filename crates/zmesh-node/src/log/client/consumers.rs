//! The client side of consumer groups.

pub(in crate::log) mod delivery;
pub(in crate::log) mod error;
pub(in crate::log) mod group;
pub(in crate::log) mod member;
pub(in crate::log) mod receipt;
