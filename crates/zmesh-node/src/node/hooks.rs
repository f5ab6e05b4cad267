//! The [`Node`](super::Node) methods on which the layers above the mesh are built: access control,
//! calls by subject, join tokens, sites, and the clients of replicated services.

mod access;
mod call;
pub(crate) mod distance;
mod join;
mod site;
pub(crate) mod stalls;
