//! Commands that inspect a running cluster and change its members.

pub(crate) mod member;
pub(crate) mod peers;
pub(crate) mod status;
mod unlinked;
