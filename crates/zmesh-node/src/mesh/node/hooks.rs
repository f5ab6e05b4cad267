//! The [`Node`](super::Node) methods on which the layers above the mesh are built: access control,
//! calls by subject, join tokens, replicas, sites, and the clients of replicated services.

mod access;
mod call;
pub(crate) mod distance;
mod join;
#[cfg_attr(not(feature = "replica"), allow(dead_code, reason = "only replicas use it"))]
mod replica;
mod site;
pub(crate) mod stalls;
