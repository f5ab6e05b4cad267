//! Who a peer is, and what it may do: keys, join tokens and the access policy, as a node applies them.

mod admission;
pub(crate) mod authority;
pub(crate) mod authorization;
pub mod credentials;
pub mod guard;
mod joining;
pub(crate) mod key_refusals;
pub mod permissions;
mod policy;
pub(crate) mod principals;
mod senders;
