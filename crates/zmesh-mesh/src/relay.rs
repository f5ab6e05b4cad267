//! Messages to nodes without a link, which travel through the nodes in between.

pub(crate) mod refusal;
mod relaying;
pub mod remote_nodes;
pub(crate) mod routes;
pub(crate) mod tunnels;
pub(crate) mod unreached;
pub(crate) mod without_tunnel;
