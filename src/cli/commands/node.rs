//! Commands that configure and run a node.

pub(crate) mod config;
mod enrollment;
pub(crate) mod init;
mod ports;
pub(crate) mod serve;
