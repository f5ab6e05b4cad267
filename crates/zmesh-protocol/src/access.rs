//! The access policy: who the identities of a mesh are, and what each of them may do.
//!
//! A [`Definition`] is what the store keeps, and a [`Change`] edits it. A [`Policy`] is a
//! definition compiled for decisions. It gives each [`Identity`] its [`Rights`].
//!
//! Pure: time and randomness are passed in. Invariant: rules only allow, so adding a rule never
//! takes a right away.

mod admissions;
pub mod amendment;
mod change;
mod compare;
mod definition;
mod denied;
pub mod expiry;
mod identity;
pub mod ledger;
pub mod lockout;
mod meter;
#[cfg(test)]
mod model;
pub(crate) mod policy;
mod prefixes;
mod quota;
mod ranges;
pub mod revocation;
pub(crate) mod rights;
mod rule;
pub mod sessions;
mod subjects;
#[cfg(test)]
mod tests;
mod text;
mod token;

pub use change::{Change, Redemption, Rejected};
pub use definition::{Account, Definition, JoinToken, POLICY_BYTES_MAX, Token};
pub use denied::{Cause, Denied};
pub use expiry::ExpiringCredential;
pub use identity::{Identity, Who};
pub use meter::Meter;
pub use policy::{Decision, Policy};
pub use quota::{ByteQuota, Quota, Scope};
pub use ranges::{Ranges, Span};
pub use rights::{AUDIT_TOPIC, Rights};
pub use rule::{Rule, Verb};
pub use text::InvalidPolicy;
pub use token::TokenHash;
