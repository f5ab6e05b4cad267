//! Who a peer is, and what it may do: keys, join tokens and the access policy, as a node applies them.

mod admission;
pub(crate) mod authority;
pub(crate) mod authorization;
pub mod credentials;
pub mod guard;
pub(crate) mod joining;
pub(crate) mod key_refusals;
pub mod permissions;
pub(crate) mod policy;
pub(crate) mod principals;
mod senders;
