//! Shell: Deliveries as a store transaction acknowledges them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use uuid::Uuid;

use super::error::GroupError;
use super::group::Group;
use crate::log::{Bookmark, Error, ReadLimits, Refusal};

/// A delivery, without the right to settle it.
#[derive(Clone, Debug)]
#[doc(hidden)]
pub struct Claim {
    pub(super) group: Arc<Group>,
    pub(super) member: u64,
    pub(super) record: Claimed,
}

/// What is known about the record.
#[derive(Clone, Debug)]
pub(super) enum Claimed {
    /// `is_processed` is shared with the delivery.
    Delivered {
        offset: u64,
        timestamp: u64,
        is_processed: Arc<AtomicBool>,
    },
    Receipt(Bookmark),
}

/// One incarnation of a consumer group.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
#[doc(hidden)]
pub struct GroupId {
    pub topic: bytes::Bytes,
    pub name: String,
    pub id: u64,
    /// The cluster of the topic's Raft group.
    pub cluster: Uuid,
}

/// A record as one consumer group processes it. All deliveries of the record have the same job.
#[derive(Clone, Debug, Eq, PartialEq)]
#[doc(hidden)]
pub struct Job {
    pub group: GroupId,
    pub offset: u64,
    pub timestamp: u64,
}

impl Claim {
    /// Identifies the job.
    pub(crate) async fn job(&self) -> Result<Job, GroupError> {
        let (topic, offset, timestamp) = match self.record {
            Claimed::Delivered { offset, timestamp, .. } => {
                (self.group.topic().clone(), offset, timestamp)
            }
            Claimed::Receipt(Bookmark { origin, offset }) => {
                let topic = self.group.topic().pinned_to(Some(origin)).await?;
                let limits = ReadLimits { records: 1, ..ReadLimits::default() };
                let timestamp = match topic.read_of(Some(origin), offset, limits).await {
                    Ok((_, page, _)) => {
                        page.records.first().ok_or(GroupError::Stale { offset })?.timestamp
                    }
                    Err(Error::Refused(Refusal::OffsetTooOld { .. })) => 0,
                    Err(error) => return Err(error.into()),
                };
                (topic, offset, timestamp)
            }
        };
        let name = self.group.name().to_owned();
        let (cluster, id) =
            topic.group_id(&name, self.member).await?.ok_or(GroupError::Stale { offset })?;
        let group = GroupId { topic: topic.name_bytes(), name, id, cluster };
        Ok(Job { group, offset, timestamp })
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
