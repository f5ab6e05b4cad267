//! Commands that find and repair damage, and recover from a lost quorum.

pub(crate) mod check;
mod compare;
mod credentials;
pub(crate) mod recover;
pub(crate) mod repair;
