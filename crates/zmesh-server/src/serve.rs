//! The parts of `zmesh::serve::Server` that need neither its settings nor its ports.

pub mod allow_list;
pub mod memory_plan;
pub mod store_ceiling;
pub mod threads;
