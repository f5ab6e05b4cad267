//! The consumer group operations of the first release, for programs that drive the state machine
//! themselves.
//!
//! Clients and replicas use the [table], which has every operation. Pure; decoding
//! never panics and enforces all limits.

use bytes::Bytes;

use super::fields::GroupText;
use super::legacy::WheelKind;
use super::options::{GroupOptions, Start};
use super::refusal::Refusal;
use super::response::{Settlement, Verdict};
use super::table::{self, ConsumerCommand, ConsumerQuery};
use crate::codec::{Feature, Malformed, Wire};

/// A command that modifies the consumer groups of a topic.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
pub enum GroupCommand {
    /// Creates a consumer group. Succeeds if it already exists with the same options.
    #[wire(tag = 0)]
    Create {
        /// Name of the consumer group.
        #[wire(with = GroupText)]
        group: String,
        /// The start position, used only if the consumer group is new.
        start: Start,
        /// The delivery options.
        options: GroupOptions,
    },
    /// Deletes a consumer group and its state. Succeeds if it does not exist.
    #[wire(tag = 1)]
    Delete {
        /// Name of the consumer group.
        #[wire(with = GroupText)]
        group: String,
    },
    /// Discards dead letters, which then count as done.
    #[wire(tag = 8)]
    Drop {
        /// Name of the consumer group.
        #[wire(with = GroupText)]
        group: String,
        /// The records, at most [`BATCH_MAX`](super::options::BATCH_MAX).
        offsets: Vec<u64>,
    },
    /// Assigns records to a consumer.
    #[wire(tag = 5)]
    Fetch {
        /// Name of the consumer group.
        #[wire(with = GroupText)]
        group: String,
        /// The id of the consumer.
        member: u64,
        /// The maximum number of records, capped at [`BATCH_MAX`](super::options::BATCH_MAX).
        max: u32,
    },
    /// Adds a consumer, replacing any consumer of the same name. A missing consumer group is
    /// created with default options and starts at the oldest record.
    #[wire(tag = 2)]
    Join {
        /// Name of the consumer group.
        #[wire(with = GroupText)]
        group: String,
        /// Name of the consumer.
        #[wire(with = GroupText)]
        name: String,
    },
    /// A consumer heartbeat.
    #[wire(tag = 4)]
    KeepAlive {
        /// Name of the consumer group.
        #[wire(with = GroupText)]
        group: String,
        /// The id of the consumer.
        member: u64,
    },
    /// Removes a consumer. Its records are immediately available to others.
    #[wire(tag = 3)]
    Leave {
        /// Name of the consumer group.
        #[wire(with = GroupText)]
        group: String,
        /// The id of the consumer.
        member: u64,
    },
    /// Requeues dead letters and resets their attempt counts.
    #[wire(tag = 7)]
    Requeue {
        /// Name of the consumer group.
        #[wire(with = GroupText)]
        group: String,
        /// The records, at most [`BATCH_MAX`](super::options::BATCH_MAX).
        offsets: Vec<u64>,
    },
    /// Settles deliveries on behalf of a consumer.
    #[wire(tag = 6)]
    Settle {
        /// Name of the consumer group.
        #[wire(with = GroupText)]
        group: String,
        /// The id of the consumer.
        member: u64,
        /// The verdict for all listed deliveries.
        verdict: Verdict,
        /// The deliveries, at most [`BATCH_MAX`](super::options::BATCH_MAX).
        deliveries: Vec<Settlement>,
    },
    /// Ends a round of a timer wheel, the replicated counter that measures a consumer group's
    /// timeouts. The leader proposes this when the wheel's timer fires.
    #[wire(tag = 9)]
    Tick {
        /// Name of the consumer group.
        #[wire(with = GroupText)]
        group: String,
        /// The id of the consumer group, in case it was recreated under the same name.
        id: u64,
        /// The wheel to advance.
        wheel: WheelKind,
        /// The round that has ended.
        round: u64,
    },
}

/// A query about the consumer groups of a topic.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
pub enum GroupQuery {
    /// Lists a page of dead letters.
    #[wire(tag = 3)]
    Dead {
        /// Name of the consumer group.
        #[wire(with = GroupText)]
        group: String,
        /// The lowest offset of the page.
        from: u64,
        /// The maximum number of rows, capped at [`BATCH_MAX`](super::options::BATCH_MAX).
        max: u32,
    },
    /// Lists a page of consumer groups, sorted by name.
    #[wire(tag = 0)]
    Groups {
        /// The last name of the previous page; empty for the first page.
        #[wire(with = GroupText)]
        after: String,
        /// The maximum number of rows, capped at [`BATCH_MAX`](super::options::BATCH_MAX).
        max: u32,
    },
    /// Lists a page of consumers.
    #[wire(tag = 2)]
    Members {
        /// Name of the consumer group.
        #[wire(with = GroupText)]
        group: String,
        /// The lowest id of the page.
        from: u64,
        /// The maximum number of rows, capped at [`BATCH_MAX`](super::options::BATCH_MAX).
        max: u32,
    },
    /// Checks whether records are available for a consumer. Sent as a waiting query (a long poll),
    /// it completes once records are available.
    #[wire(tag = 4)]
    Ready {
        /// Name of the consumer group.
        #[wire(with = GroupText)]
        group: String,
        /// The id of the consumer.
        member: u64,
    },
    /// Gets the status of a consumer group.
    #[wire(tag = 1)]
    Status {
        /// Name of the consumer group.
        #[wire(with = GroupText)]
        group: String,
    },
}

impl GroupCommand {
    /// The name of the target consumer group.
    pub fn group(&self) -> &str {
        match self {
            Self::Create { group, .. }
            | Self::Delete { group }
            | Self::Drop { group, .. }
            | Self::Fetch { group, .. }
            | Self::Join { group, .. }
            | Self::KeepAlive { group, .. }
            | Self::Leave { group, .. }
            | Self::Requeue { group, .. }
            | Self::Settle { group, .. }
            | Self::Tick { group, .. } => group,
        }
    }

    /// Encodes the command for proposal.
    pub fn encode(&self) -> Bytes {
        self.to_bytes()
    }

    /// Decodes a command.
    ///
    /// # Errors
    ///
    /// [`Refusal`]: the input is malformed, or a name, option or count is invalid.
    pub fn decode(bytes: &[u8]) -> Result<Self, Refusal> {
        let bytes = Bytes::copy_from_slice(bytes);
        ConsumerCommand::parse(&bytes, |feature| feature == Feature::Initial)?;
        Self::from_bytes(bytes).map_err(|Malformed| Refusal::Malformed)
    }
}

impl GroupQuery {
    /// Encodes the query.
    pub fn encode(&self) -> Bytes {
        self.to_bytes()
    }

    /// Decodes a query.
    ///
    /// # Errors
    ///
    /// [`Refusal`]: the input is malformed, or a name is invalid.
    pub fn decode(bytes: &[u8]) -> Result<Self, Refusal> {
        let bytes = Bytes::copy_from_slice(bytes);
        ConsumerQuery::parse(&bytes)?;
        Self::from_bytes(bytes).map_err(|Malformed| Refusal::Malformed)
    }
}

/// The row that applies a command, without the checks of decoding.
pub fn row_of(command: GroupCommand) -> ConsumerCommand {
    use {ConsumerCommand as Row, GroupCommand as Old};
    match command {
        Old::Create { group, start, options } => {
            Row::CreateGroup(table::CreateGroup { group, start, options })
        }
        Old::Delete { group } => Row::DeleteGroup(table::DeleteGroup { group }),
        Old::Drop { group, offsets } => Row::DropDead(table::DropDead { group, offsets }),
        Old::Fetch { group, member, max } => {
            Row::FetchRecords(table::FetchRecords { group, member, max })
        }
        Old::Join { group, name } => Row::JoinGroup(table::JoinGroup { group, name }),
        Old::KeepAlive { group, member } => Row::KeepMember(table::KeepMember { group, member }),
        Old::Leave { group, member } => Row::LeaveGroup(table::LeaveGroup { group, member }),
        Old::Requeue { group, offsets } => Row::RequeueDead(table::RequeueDead { group, offsets }),
        Old::Settle { group, member, verdict, deliveries } => {
            Row::SettleRecords(table::SettleRecords { group, member, verdict, deliveries })
        }
        Old::Tick { group, id, wheel, round } => {
            Row::TurnWheel(table::TurnWheel { group, id, wheel, round })
        }
    }
}
