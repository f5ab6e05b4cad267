//! Rows: the entries of the one sorted map that holds keys of every type, and the outbox.

pub(crate) mod key;
pub mod layout;
pub(crate) mod merge;
pub mod mirror;
pub mod outbox;
pub(crate) mod read_mode;
pub(crate) mod score_index;
pub(crate) mod version;
