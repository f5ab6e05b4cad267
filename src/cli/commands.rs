//! The commands, grouped by what a user does with them.

pub(crate) mod completions;
pub(crate) mod copies;
pub(crate) mod data;
pub(crate) mod development;
pub(crate) mod messaging;
pub(crate) mod node;
pub(crate) mod operations;
pub(crate) mod recovery;
pub(crate) mod security;
pub(crate) mod version;
