//! Commands that copy a cluster's data: backups, dumps, restores, imports and mirrors.

pub(crate) mod backup;
pub(crate) mod dump;
pub(crate) mod import;
pub(crate) mod mirror;
pub(crate) mod restore;
