//! Commands that run a local cluster for development, demonstrations and benchmarks.

pub(crate) mod bench;
pub(crate) mod cluster;
pub(crate) mod demo;
mod local;
