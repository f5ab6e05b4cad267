//! Shell: Deliveries as a store transaction acknowledges them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use zmesh_commands::kv::command::outbox::{ClaimedJob, GroupId};
use zmesh_commands::log::Refusal;
use zmesh_commands::log::consumers::table::{CheckJob, JobCheck};

use super::error::GroupError;
use super::group::Group;
use crate::log::{Bookmark, Error, ReadLimits};

/// A delivery, without the right to settle it.
#[derive(Clone, Debug)]
pub struct Claim {
    pub(super) group: Arc<Group>,
    pub(super) member: u64,
    /// The number of the delivery, which is higher for a later one.
    pub(crate) delivery: u64,
    pub(super) record: Claimed,
}

/// What is known about the record.
#[derive(Clone, Debug)]
pub(super) enum Claimed {
    /// `is_processed` is shared with the delivery.
    Delivered {
        offset: u64,
        revocations: Option<u64>,
        is_processed: Arc<AtomicBool>,
    },
    Receipt(Bookmark),
}

impl Claim {
    /// Claims a record for the consumer group that has this name now, on behalf of no consumer.
    pub(crate) fn of_offset(group: Group, offset: u64) -> Self {
        let record = Claimed::Delivered { offset, revocations: None, is_processed: Arc::default() };
        Self { group: Arc::new(group), member: u64::MAX, delivery: 0, record }
    }

    /// Identifies the job. Without `may_be_cached`, this proves that its consumer group exists.
    pub(crate) async fn job(&self, may_be_cached: bool) -> Result<ClaimedJob, GroupError> {
        let (topic, offset) = match self.record {
            Claimed::Delivered { offset, .. } => (self.group.topic().clone(), offset),
            Claimed::Receipt(Bookmark { origin, offset }) => {
                let topic = self.group.topic().pinned_to(Some(origin)).await?;
                let limits = ReadLimits { records: 1, ..ReadLimits::default() };
                // A receipt is text, and must not claim a record that is still to come.
                match topic.read_of(Some(origin), offset, limits).await {
                    Ok((_, page, _)) if page.records.is_empty() => {
                        // A subject index may have removed the last records.
                        if !page.gaps || topic.lookup(topic.clock().now()).await?.1.next <= offset {
                            return Err(GroupError::Stale { offset });
                        }
                        (topic, offset)
                    }
                    Ok(_) | Err(Error::Refused(Refusal::OffsetTooOld { .. })) => (topic, offset),
                    Err(error) => return Err(error.into()),
                }
            }
        };
        let name = self.group.name().to_owned();
        let lineage = topic.joined_lineage(&name, self.member, may_be_cached).await?;
        let lineage = lineage.ok_or(GroupError::Stale { offset })?;
        let group = GroupId { topic: topic.name_bytes(), name, id: lineage.id };
        Ok(ClaimedJob { group, epoch: lineage.epoch(offset), offset })
    }

    /// The state of the job: with `may_be_cached` as of its delivery, if that is known.
    pub(crate) async fn check(&self, may_be_cached: bool) -> Result<JobCheck, GroupError> {
        let offset = match self.record {
            Claimed::Delivered { revocations, .. } if may_be_cached || revocations.is_none() => {
                return Ok(JobCheck { is_finished: false, revocations });
            }
            Claimed::Delivered { offset, .. } | Claimed::Receipt(Bookmark { offset, .. }) => offset,
        };
        self.group
            .topic()
            .query_groups(CheckJob { group: self.group.name().to_owned(), offset })
            .await
    }

    /// Makes the delivery count as acknowledged, however it is settled or dropped.
    pub(crate) fn mark_processed(&self) {
        if let Claimed::Delivered { is_processed, .. } = &self.record {
            is_processed.store(true, Ordering::Relaxed);
        }
    }

    /// Whether a transaction has acknowledged the delivery.
    pub fn is_processed(&self) -> bool {
        matches!(&self.record, Claimed::Delivered { is_processed, .. } if is_processed.load(Ordering::Relaxed))
    }
}
