//! What replicas and their clients exchange: submissions, acknowledgement levels, operations,
//! labels and errors.
//!
//! The light library has the clients without the replicas, so both take these from here. `zmesh`
//! exports many of the types. What only the workspace needs of them is therefore a function of
//! their module, and no method.

pub mod ack;
#[allow(missing_docs, reason = "no API")]
pub mod copy;
pub mod error;
pub mod labels;
pub mod merged;
pub mod operation;
pub mod owner;
pub mod roster;
pub mod stamp;
pub mod submission;
