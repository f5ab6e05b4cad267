//! The log as part of a cluster that is copied as a whole.
//!
//! [`digest`] defines what is copied. A source finds the [changes](crate::log::changes) in
//! [`sending`], and a standby applies them in [`standby`].
//!
//! Pure.

pub(crate) mod digest;
pub(crate) mod sending;
pub(super) mod standby;
