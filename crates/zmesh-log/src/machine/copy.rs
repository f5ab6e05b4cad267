//! The log as part of a cluster that is copied as a whole.
//!
//! [`digest`] defines what is copied. A source finds the [changes](crate::changes) in
//! [`sending`], and a standby applies them in `standby`.
//!
//! Pure.

pub mod digest;
pub mod sending;
pub(super) mod standby;
