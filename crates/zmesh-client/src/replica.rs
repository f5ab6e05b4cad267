//! A replica: Raft consensus, a WAL and a state machine.
//!
//! [`Core`] holds the logic and does no I/O; [`Store`] owns the disk. A driver runs them in a loop,
//! each iteration of which is called a turn:
//!
//! 1. pass in all pending inputs: frames, proposals, reads;
//! 2. call [`Core::turn`] with the current time;
//! 3. until no work is left: send [`Core::take_frames`], deliver [`Core::take_done`], and then
//!    either call [`Core::apply`], or pass the result of [`Core::take_persist`] to
//!    [`Store::persist`] and call [`Core::persisted`]. A leader applies first, because its clients
//!    are waiting for their results. A follower writes first, because the leader is waiting for its
//!    acknowledgement;
//! 4. sleep until [`Core::poll_timeout`] or the next input.
//!
//! [`Replica`] is such a driver, on a [`Mesh`](zmesh_mesh::Mesh) and a real disk.
//!
//! [`settle`] implements step 3 for a driver that writes on its own thread, including the snapshot
//! work of [`do_file_work`]. [`Core::take_job`] returns work that must not block a turn. It may run
//! on another thread, and its result may be passed in with any later turn.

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
