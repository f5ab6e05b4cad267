//! The parts of `zmesh::serve::Server` that need neither its settings nor its ports.

pub mod store_ceiling;
