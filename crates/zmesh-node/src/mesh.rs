//! The mesh: a node with its links and routes, calls by subject, and sites. It knows no stored data.

pub mod call;
pub(crate) mod guard;
pub mod node;
pub mod site;
pub(crate) mod subject_index;
