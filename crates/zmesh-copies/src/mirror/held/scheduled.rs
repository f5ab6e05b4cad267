//! Shell: Holds the scheduled records that the mirrored keys have processed as jobs, and that the
//! copy of their topic lacks.

use uuid::Uuid;
use zmesh_client::internals::*;
use zmesh_log::payloads::id_in;

use super::HeldKind;
use crate::codec::Wire;
use crate::kv::{Error, Kv, OPERATIONS_MAX, Operation, Txn};
use crate::log::relayed::Parcel;
use crate::log::{self, ReadLimits, Refusal, Topic};
use crate::mirror::target;

/// The most pages of records that one call reads, because the keys wait meanwhile. A topic that
/// lags further has to catch up first.
const PAGES_MAX: usize = zmesh_base::limit::MIRROR_JOB_PAGES;

/// A topic of the source with jobs whose effects are in the mirrored keys.
pub(in crate::mirror) struct JobTopic<'a> {
    pub(in crate::mirror) source: Topic,
    pub(in crate::mirror) cluster: Uuid,
    pub(in crate::mirror) target: &'a Kv,
}

impl JobTopic<'_> {
    /// Holds the scheduled records among the offsets from `from` to `end`. Returns the offset that
    /// it has reached.
    pub(in crate::mirror) async fn hold(&self, from: u64, end: u64) -> Result<u64, Error> {
        match self.try_hold(from, end).await {
            Err(Error::Log(log::Error::Refused(Refusal::TopicUnknown))) => Ok(end),
            // The source has dropped these records, so the topic's mirror cancels their pending
            // copies.
            Err(Error::Log(log::Error::Refused(Refusal::OffsetTooOld { .. }))) => Ok(from),
            reached => reached,
        }
    }

    async fn try_hold(&self, from: u64, end: u64) -> Result<u64, Error> {
        let copy = target::topic(self.target.client().node(), self.source.name());
        // If the topic's copy has not begun, nothing needs holding: it will get as pending only the
        // records that are still pending then.
        let mut next = target::view(&copy).await?.map_or(end, |copy| copy.next.max(from));
        if next >= end || self.source.list_schedule(0, 0, false).await?.next_id == 0 {
            return Ok(next.max(end));
        }
        for _ in 0..PAGES_MAX {
            let (page, headers) = self.source.read_with_headers(next, ReadLimits::PAGE).await?;
            next = page.records.last().map_or(end, |last| last.offset + 1);
            let mut writes = Vec::new();
            for (stored, headers) in page.records.into_iter().zip(headers) {
                if id_in(&headers).is_some() {
                    let offset = stored.offset.into();
                    let record = stored.record.with_headers(headers);
                    let key =
                        HeldKind::Scheduled.key(self.source.name(), self.cluster, offset, offset);
                    let parcel = Parcel::new(self.source.name_bytes(), false, &[record]);
                    writes.push(Operation::set(key, parcel.map_err(log::Error::from)?.to_bytes()));
                }
            }
            for writes in writes.chunks(OPERATIONS_MAX) {
                writes.iter().cloned().fold(self.target.txn(), Txn::then).await?;
            }
            if next >= end {
                break;
            }
        }
        Ok(next)
    }
}
