//! The commands, responses and options of consumer groups. Their state is in `zmesh-log`.
//!
//! Pure.

pub mod failure;
pub mod fields;
pub mod job_policy;
mod legacy;
pub mod options;
pub mod policy;
pub mod refusal;
pub mod response;
pub mod table;

pub use job_policy::{JobPolicy, Obstacle, Rate};
pub use legacy::WheelKind;
pub use options::{
    BATCH_MAX, Bounds, GROUPS_MAX, GroupOptions, MEMBERS_MAX, PENDING_MAX, Start, TIMEOUT_MAX,
    TIMEOUT_MIN,
};
pub use policy::{Backoff, GroupPolicy, PolicyStatus};
pub use refusal::Refusal;
pub use response::{
    Counts, DeadLetter, Delivered, GroupStatus, MemberStatus, Outcome, Settlement, Verdict,
};
