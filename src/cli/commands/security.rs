//! Commands that manage keys, join tokens and permissions.

pub(crate) mod access;
mod grants;
pub(crate) mod key;
pub(crate) mod token;
mod ttl;
