//! The parts of the [`Core`](super::Core) that serve several topics. Each owns its fields and keeps its
//! invariant; none knows the core, which only moves values between them.

pub(super) mod authority;
pub(super) mod barred;
pub(super) mod dialers;
pub(super) mod drop_log;
pub(super) mod held_replies;
pub(super) mod isolation;
pub(super) mod key_refusals;
pub(super) mod links;
pub(super) mod missing_links;
pub(super) mod outputs;
pub(super) mod principals;
pub(super) mod requests;
pub(super) mod unreached;
