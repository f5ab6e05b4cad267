//! Commands that configure and run a node.

pub(crate) mod config;
pub(crate) mod init;
pub(crate) mod serve;
