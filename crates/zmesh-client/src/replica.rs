//! The client of any replicated service: it finds the leader, and repeats an operation until its deadline.
//!
//! A [`Client`] sends commands and queries as requests. Each command has an id within a [`session`], so a
//! repeated one is applied once. [`Admin`] changes the members of a service.

pub(crate) mod admin;
pub mod caller;
pub mod client;
pub mod error;
pub mod locator;

pub use ack::{AckLevel, Acknowledged, Acks, Applied, InvalidAcks};
pub use admin::Admin;
pub use caller::until_caller_leaves;
pub(crate) use caller::{Departure, delegate};
pub use client::Client;
pub(crate) use client::Mergeable;
pub(crate) use client::local::LocalFuture;
pub use client::local::{AsLocalReplica, LocalReplica};
pub use error::ClientError;
pub(crate) use error::ClientErrorExt;
pub use labels::{agreed, understood};
pub use locator::Locators;
pub use roster::{Divergence, HashAt, HashReport, Roster, RosterMember, RosterProgress};
pub use submission::CommandId;
pub use zmesh_protocol::replica::error::{ReplicaError, StopCause, Stopped};
pub use zmesh_protocol::replica::stamp::{CLOCK_SKEW_MAX, Logged, Stamp};
use zmesh_protocol::replica::{ack, labels, operation, roster, submission};

/// Client sessions, which make writes safe to retry: [submissions](session::Submission) and their
/// outcomes.
pub mod session {
    pub use zmesh_protocol::replica::submission::{
        IDLE_MAX, IDLE_MIN, IdempotencyKey, Inquiry, NUMBER_MAX, Outcome, SessionError, Submission,
    };
}
