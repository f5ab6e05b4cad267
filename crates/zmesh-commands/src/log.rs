//! The commands, queries and responses of the log.

pub mod ancestry;
pub mod batch;
pub mod command;
pub mod consumers;
pub mod job_keys;
pub mod jobs;
pub mod name;
pub mod options;
pub mod placement;
mod queue;
pub mod record;
#[allow(missing_docs, clippy::missing_errors_doc, reason = "not exported by `zmesh`")]
pub mod relayed;
#[allow(missing_docs, reason = "not exported by `zmesh`")]
pub mod schedule;
pub mod subjects;
pub mod table;
pub mod typed;

pub use batch::Batch;
pub use command::answer::{Dirty, Page, TopicView};
pub use command::query::{PAGE_ROWS_MAX, Read};
pub use command::refusal::Refusal;
pub use command::valid_name::{NamePrefix, ValidName};
pub use command::{Append, Expected, InvalidCommand};
pub use consumers::Start;
pub use name::{NAME_BYTES_MAX, is_name};
pub use options::{AGE_MAX, AGE_MIN, Compaction, InvalidOptions, TopicOptions};
pub use placement::{GROUPS_LABEL, GROUPS_MAX, group_of, service};
pub use queue::{HolderKind, QueueHolder, QueueOptions, QueueStatus};
pub use record::{
    BATCH_BYTES_MAX, BATCH_RECORDS_MAX, InvalidRecord, KEY_BYTES_MAX, RECORD_BYTES_MAX, Record,
    WithHeaders,
};
pub use schedule::{SCHEDULE_DELAY_MAX, SCHEDULED_HEADER, SCHEDULED_MAX};

use crate::codec::Wire;
use crate::log::groups::GroupStatus;

/// The public types of consumer groups.
pub mod groups {
    pub use super::consumers::failure::JobFailure;
    pub use super::consumers::policy::{Backoff, GroupPolicy, PolicyStatus};
    pub use super::consumers::{
        BATCH_MAX, Bounds, Counts, DeadLetter, Delivered, GROUPS_MAX, GroupOptions, GroupStatus,
        MEMBERS_MAX, MemberStatus, Outcome, PENDING_MAX, Refusal, Settlement, Start, TIMEOUT_MAX,
        TIMEOUT_MIN, Verdict, WheelKind,
    };
}

/// The verdicts on one topic.
#[derive(Clone, Debug, Default, Eq, PartialEq, Wire)]
pub struct TopicHealth {
    /// The records of a queue that has neither a consumer group nor a cursor.
    pub unclaimed: u64,
    /// The first consumer groups by name, without the temporary ones that take no acknowledgements.
    pub groups: Vec<GroupHealth>,
}

/// The verdicts on one consumer group.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
pub struct GroupHealth {
    /// Its numbers.
    pub status: GroupStatus,
    /// The records that it could deliver now, if nobody works for it and it is not paused.
    pub unattended: u64,
    /// The records that were removed before it had finished them. `None` in a topic in which new
    /// records replace old ones by design.
    pub lost: Option<u64>,
}
