//! Shell: Mirrors the records of a topic, preserving their offsets, its scheduled records and the
//! positions of its readers.
//!
//! The target's end offset is the mirror's position. The checkpoint identifies the source topic, and
//! holds its last known end for the status and for a promotion.

use std::convert::Infallible;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tombstones::Tombstones;
use zmesh_base::{erased, watch};
use zmesh_protocol::headers::Headers;

use super::checkpoint::{self, MirrorCheckpoint};
use super::{Mirror, MirrorError, target};
use crate::kv::Kv;
use crate::log::control::MirrorAction;
use crate::log::{Bookmark, Error, ReadLimits, Refusal, Stored, Tail, Topic, TopicView};

pub(super) mod gate;
mod positions;
mod report;
mod scheduled;
mod start;
mod tombstones;

use gate::KeysGate;
use scheduled::{ScheduleFollower, ScheduleVersion};
pub(super) use start::check_can_begin;
use zmesh_client::internals::*;
use zmesh_protocol::internals::*;

/// The maximum number of records and of bytes per step. A single record may be larger.
const RECORDS_MAX: usize = 4_096;
const BYTES_MAX: usize = 256 << 10;
/// How often the source's end and the positions of its readers are read.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

type RecordsToCopy = Vec<(Stored, Headers)>;

/// The state of a running topic mirror.
struct TopicMirror<'a> {
    mirror: &'a Mirror,
    store: &'a Kv,
    source: Topic,
    target: Topic,
    gate: KeysGate<'a>,
    /// The bookmark of the source topic at offset 0, which identifies it, and the topic's id.
    origin: Bookmark,
    source_id: u64,
    /// The id of the target topic, and its end offset.
    id: u64,
    next: AtomicU64,
    /// The last known end offset of the source.
    end: AtomicU64,
    /// The last known version of the source's schedule, and the version that the copy has reached.
    schedule: watch::Sender<ScheduleVersion>,
    copied_schedule: watch::Sender<ScheduleVersion>,
}

/// Copies until an error occurs.
pub(super) async fn copy(
    mirror: &Mirror,
    store: &Kv,
    name: &str,
) -> Result<Infallible, MirrorError> {
    let [source, target] = [&mirror.source, &mirror.target].map(|node| target::topic(node, name));
    let started = start::start(mirror, store, &source, &target).await?;
    mirror.stop_replacing();
    let origin = started.origin;
    let source_id = started.source.id;
    let id = started.copy.id;
    let next = started.copy.next.into();
    let end = started.source.next.into();
    let (schedule, copied_schedule) = Default::default();
    let stored = store.get(checkpoint::key(&mirror.what)).await?;
    let stored = stored.as_ref().map(MirrorCheckpoint::of).transpose()?.unwrap_or_default();
    let records = TopicMirror {
        mirror,
        store,
        gate: KeysGate::new(mirror, store, &source, &stored.outbox),
        source: source.clone(),
        target,
        origin,
        source_id,
        id,
        next,
        end,
        schedule,
        copied_schedule,
    };
    let Err(error) = records.run(stored).await;
    let MirrorError::Log(Error::Refused(refusal)) = error else { return Err(error) };
    if refusal == Refusal::TopicUnknown && target::view(&records.source).await?.is_none() {
        return Err(start::missing(mirror));
    }
    if matches!(refusal, Refusal::CursorMissing | Refusal::TopicUnknown) {
        // The source may have been recreated meanwhile, which a restart finds out.
        let is_marked = target::view(&records.target).await?.is_some()
            && target::mark(&records.target).load().await?.is_some();
        return Err(if is_marked {
            MirrorError::Overtaken
        } else {
            MirrorError::Ended(mirror.what.clone())
        });
    }
    let is_overtaken = matches!(refusal, Refusal::OffsetMismatch { .. });
    Err(if is_overtaken { MirrorError::Overtaken } else { error })
}

impl TopicMirror<'_> {
    async fn run(&self, stored: MirrorCheckpoint) -> Result<Infallible, MirrorError> {
        start::guard(&self.target).await?;
        // The first round precedes all copying, because it reads the progress of the mirrored keys,
        // and keeps a queue's records from being dropped.
        let mut reporter = report::TopicReporter::new(self, stored);
        reporter.round().await?;
        tokio::select! {
            biased;
            stopped = reporter.repeat() => stopped,
            stopped = self.follow() => stopped,
        }
    }

    /// Copies the records and the scheduled records.
    #[erased]
    async fn follow(&self) -> Result<Infallible, MirrorError> {
        let mut tombstones = Tombstones::default();
        let mut tail = self.source.tail_at(&self.origin.at(self.next()));
        let mut follower = ScheduleFollower::new();
        let mut schedule = self.schedule.subscribe();
        let mut is_busy = false;
        loop {
            let wait = if is_busy { Duration::ZERO } else { POLL_INTERVAL };
            let next = tokio::select! {
                biased;
                _ = schedule.changed() => {
                    is_busy = true;
                    None
                }
                next = tokio::time::timeout(wait, tail.next()) => next.ok(),
            };
            let resume_at = match next {
                Some(Ok(first)) => {
                    let step = gather(&mut tail, first).await;
                    self.write_with_gaps(step, &mut tombstones).await?
                }
                Some(Err(Error::Refused(Refusal::OffsetTooOld { first }))) => {
                    self.skip_dropped(first).await?;
                    Some(first)
                }
                Some(Err(error)) => return Err(error.into()),
                None => self.skip_unused().await?,
            };
            if let Some(offset) = resume_at {
                tail = self.source.tail_at(&self.origin.at(offset));
                follower.note_gap();
            }
            if is_busy {
                is_busy = self.follow_schedule(&mut follower).await?;
            }
        }
    }

    /// Copies a part of the changes to the scheduled records. Returns whether more are ready.
    async fn follow_schedule(&self, follower: &mut ScheduleFollower) -> Result<bool, Error> {
        let version = *self.schedule.borrow();
        if !follower.is_behind(version) {
            return Ok(false);
        }
        let source = (&self.source, self.source_id);
        let target = (&self.target, self.id);
        let has_more = follower.step(source, target, self.next()).await?;
        self.copied_schedule.send_replace(follower.reached);
        Ok(has_more)
    }

    /// Copies a step of records, and fills gaps in their offsets with the tombstones that the copy
    /// has missed. At a gap that has not been searched for tombstones yet, runs that search
    /// instead, and returns the offset from which to read again.
    async fn write_with_gaps(
        &self,
        step: RecordsToCopy,
        tombstones: &mut Tombstones,
    ) -> Result<Option<u64>, MirrorError> {
        // A copy that is empty does not end where its tail started.
        let start = step.first().map_or(0, |(first, _)| first.offset);
        let mut next = if self.next() == 0 { start } else { self.next() };
        let mut ready = RecordsToCopy::new();
        let mut bytes = 0;
        for record in step {
            let mut gap = next..record.0.offset;
            let timestamp = record.0.timestamp;
            if !gap.is_empty() && gap.end > tombstones.until {
                self.write(&ready).await?;
                let view = self.source_view().await?;
                *tombstones = Tombstones::find(&self.source, &view, &self.target, next).await?;
                return Ok(Some(next.max(view.first.min(gap.end))));
            }
            while let Some(tombstone) = tombstones.fill(&mut gap, timestamp) {
                bytes += size(&tombstone.0, &tombstone.1);
                ready.push(tombstone);
                if ready.len() >= RECORDS_MAX || bytes >= BYTES_MAX {
                    self.write(&std::mem::take(&mut ready)).await?;
                    bytes = 0;
                }
            }
            next = record.0.offset + 1;
            ready.push(record);
        }
        self.write(&ready).await?;
        Ok(None)
    }

    async fn write(&self, records: &[(Stored, Headers)]) -> Result<(), MirrorError> {
        if let Some((last, _)) = records.last() {
            self.gate.pass(last.offset + 1, false).await?;
            let next = target::copy(&self.target, self.id, self.next(), records).await?;
            self.next.store(next, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Moves past records that the source no longer has. The copy drops its older ones too, so that
    /// its readers notice the loss as they would at the source.
    async fn skip_dropped(&self, first: u64) -> Result<(), MirrorError> {
        // The refusal must be about the topic that was copied, not about a recreated one.
        self.source_view().await?;
        self.gate.pass(first, true).await?;
        if self.next() > 0 {
            tracing::warn!(
                what = %self.mirror.what, copied = self.next(), first,
                "the source dropped records before they were copied; resuming at its first offset"
            );
        }
        Ok(self.advance(first, first).await?)
    }

    /// Moves past offsets at the end of the source that have no records, because it skipped them
    /// when it was promoted. Returns the new end.
    async fn skip_unused(&self) -> Result<Option<u64>, Error> {
        let next = self.next();
        let end = self.end.load(Ordering::Relaxed);
        if end <= next {
            return Ok(None);
        }
        match self.source.read_at(&self.origin.at(next), ReadLimits { records: 1, bytes: 1 }).await
        {
            Ok(page) if page.records.is_empty() => self.advance(0, end).await.map(|()| Some(end)),
            Ok(_) | Err(Error::Refused(Refusal::OffsetTooOld { .. })) => Ok(None),
            Err(error) => Err(error),
        }
    }

    async fn advance(&self, first: u64, next: u64) -> Result<(), Error> {
        target::count(&self.target, self.id, MirrorAction::Advance { first, next }).await?;
        self.next.fetch_max(next, Ordering::Relaxed);
        Ok(())
    }

    /// Returns the state of the source topic, provided that it is still the same topic.
    async fn source_view(&self) -> Result<TopicView, Error> {
        let view = self.source.view().await?;
        if self.source.bookmark(0) == Some(self.origin) {
            Ok(view)
        } else {
            Err(Refusal::TopicRemade { was: self.source_id, is: view.id }.into())
        }
    }

    fn next(&self) -> u64 {
        self.next.load(Ordering::Relaxed)
    }
}

fn size(record: &Stored, headers: &Headers) -> usize {
    record.record.bytes() + headers.as_bytes().len()
}

/// Collects the records that are already available, up to the limits of one step.
async fn gather(tail: &mut Tail, first: Stored) -> RecordsToCopy {
    let mut bytes = size(&first, tail.headers());
    let mut records = vec![(first, tail.headers().clone())];
    while records.len() < RECORDS_MAX && bytes < BYTES_MAX {
        let next = tokio::select! {
            biased;
            next = tail.next() => next,
            () = std::future::ready(()) => break,
        };
        // The next call returns the error again.
        let Ok(next) = next else { break };
        bytes += size(&next, tail.headers());
        records.push((next, tail.headers().clone()));
    }
    records
}
