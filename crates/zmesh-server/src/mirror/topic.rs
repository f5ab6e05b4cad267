//! Shell: Mirrors the records of a topic, preserving their offsets.
//!
//! The target's end offset is the mirror's position. The checkpoint only identifies the source
//! topic.

use std::convert::Infallible;

use super::checkpoint::{self, Checkpoint};
use super::checks::{Clusters, check_start, first_contact};
use super::{Mirror, MirrorError, OPERATION_TIMEOUT, REPORT_INTERVAL, is_source_replaced, target};
use crate::kv::{self, Kv};
use crate::log::{Bookmark, Error, Log, ReadLimits, Refusal, Stored, Tail, Topic, TopicView};
use crate::protocol::headers::Headers;

/// The maximum number of records, and below of bytes, per step. A single record may be larger.
const RECORDS_MAX: usize = 4_096;
const BYTES_MAX: usize = 256 << 10;

/// The state of a running topic mirror.
struct Records<'a> {
    mirror: &'a Mirror,
    store: &'a Kv,
    source: Topic,
    target: Topic,
    /// The identity of the source topic, and an offset before which nothing remains to be copied.
    origin: Bookmark,
    /// The target topic, and below its end offset.
    view: TopicView,
    next: u64,
}

/// Copies until an error occurs.
pub(super) async fn copy(
    mirror: &Mirror,
    store: &Kv,
    name: &str,
) -> Result<Infallible, MirrorError> {
    let topic = |node| Log::new(node).with_timeout(OPERATION_TIMEOUT).topic(name);
    let (source, target) = (topic(&mirror.source), topic(&mirror.target));
    let contact = async {
        Ok::<_, Error>(Clusters::of(&*source.client().await?, &*target.client().await?).await?)
    };
    let clusters = first_contact(mirror, contact).await?;
    clusters.check_distinct(mirror)?;
    if !target::may_mirror(&target).await? {
        return Err(MirrorError::Outdated);
    }
    let (origin, view) = match resume(mirror, store, &clusters, &source, &target).await? {
        Some(found) => found,
        None => begin(mirror, store, &source, &target).await?,
    };
    mirror.stop_replacing();
    let next = view.next;
    Records { mirror, store, source, target, origin, view, next }.follow().await
}

/// Returns the source bookmark and the target topic, if there is an earlier copy to resume.
async fn resume(
    mirror: &Mirror,
    store: &Kv,
    clusters: &Clusters,
    source: &Topic,
    target: &Topic,
) -> Result<Option<(Bookmark, TopicView)>, MirrorError> {
    let view = match target.view().await {
        Ok(view) if view.next > 0 => view,
        Ok(_) | Err(Error::Refused(Refusal::TopicUnknown)) => return Ok(None),
        Err(error) => return Err(error.into()),
    };
    let checkpoint =
        store.get(checkpoint::key(&mirror.what)).await?.map(|entry| Checkpoint::of(&entry.value));
    let origin = checkpoint.and_then(|checkpoint| checkpoint.position?.parse::<Bookmark>().ok());
    let is_marked = target::mark(target).load().await?.is_some();
    let mismatch = match origin.filter(|_| is_marked) {
        Some(origin) => match other_source(mirror, source, origin.at(view.next)).await? {
            None => return Ok(Some((origin, view))),
            Some(mismatch) => mismatch,
        },
        None => MirrorError::InUse(mirror.what.clone()),
    };
    if !mirror.may_replace() {
        return Err(mismatch);
    }
    // The target may hold the only copy: keep it unless the source has records to replace it with.
    match source.view().await {
        Ok(found) if found.first < found.next => {}
        Ok(_) | Err(Error::Refused(Refusal::TopicUnknown)) => {
            return Err(MirrorError::SourceEmpty(mirror.what.clone()));
        }
        Err(error) => return Err(error.into()),
    }
    if target::mark(source).load().await?.is_some() {
        check_start(mirror, clusters).await?;
    }
    let records = view.next - view.first;
    tracing::warn!(what = %mirror.what, records, "deleting the target's topic to replace it");
    target.delete().await?;
    Ok(None)
}

/// Marks the target topic as a mirror, before anything is copied.
async fn begin(
    mirror: &Mirror,
    store: &Kv,
    source: &Topic,
    target: &Topic,
) -> Result<(Bookmark, TopicView), MirrorError> {
    let first = source.view().await?;
    let origin = source.bookmark(first.first).ok_or(MirrorError::Overtaken)?;
    let checkpoint = Checkpoint {
        position: Some(origin.to_string()),
        end: first.next,
        told: mirror.now(),
        is_whole: false,
    };
    store.set(checkpoint::key(&mirror.what), checkpoint.to_bytes()).await?;
    match target.create(first.options).await {
        // Keep an existing empty topic: its options may be deliberate.
        Ok(_) | Err(Error::Refused(Refusal::TopicExists)) => {}
        Err(error) => return Err(error.into()),
    }
    target::mark(target).store(0).await?;
    let view = target.view().await?;
    // The mark blocks further appends, but one may have happened just before it.
    if view.next == 0 { Ok((origin, view)) } else { Err(MirrorError::InUse(mirror.what.clone())) }
}

/// Returns the error to report if the source topic is not the one that was copied.
async fn other_source(
    mirror: &Mirror,
    source: &Topic,
    position: Bookmark,
) -> Result<Option<MirrorError>, MirrorError> {
    let limits = ReadLimits { records: 1, bytes: 1 };
    match source.read_at(&position, limits).await {
        Ok(_) | Err(Error::Refused(Refusal::OffsetTooOld { .. })) => Ok(None),
        Err(error) if is_source_replaced(error.code()) => {
            let (what, reason) = (mirror.what.clone(), error.to_string());
            Ok(Some(MirrorError::OtherSource { what, reason }))
        }
        Err(error) => Err(error.into()),
    }
}

impl Records<'_> {
    async fn follow(mut self) -> Result<Infallible, MirrorError> {
        let mut tail = self.tail();
        let mut reported_at = 0;
        loop {
            let now = self.mirror.now();
            if now.saturating_sub(reported_at) > REPORT_INTERVAL.as_secs() * 1_000 {
                self.report(now).await?;
                reported_at = now;
            }
            let first = tokio::select! {
                first = tail.next() => first,
                () = tokio::time::sleep(REPORT_INTERVAL) => continue,
            };
            match first {
                Ok(first) => {
                    let records = gather(&mut tail, first).await;
                    let copied = target::copy(&self.target, &self.view, self.next, &records).await;
                    self.next = copied.map_err(|error| self.copy_error(error))?;
                }
                Err(Error::Refused(Refusal::OffsetTooOld { first })) => {
                    tracing::warn!(
                        what = %self.mirror.what, copied = self.next, first,
                        "the source dropped records before they were copied; resuming at its first offset"
                    );
                    // Trim, so that the mirror's readers notice the gap as they would at the
                    // source.
                    self.target.trim(self.next).await?;
                    self.origin = self.origin.at(first);
                    tail = self.tail();
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    fn tail(&self) -> Tail {
        self.source.tail_at(&self.origin.at(self.next.max(self.origin.offset())))
    }

    fn copy_error(&self, error: Error) -> MirrorError {
        let Error::Refused(refusal) = error else { return error.into() };
        if matches!(refusal, Refusal::CursorMissing | Refusal::TopicUnknown) {
            return MirrorError::Ended(self.mirror.what.clone());
        }
        let is_overtaken = matches!(refusal, Refusal::OffsetMismatch { .. });
        if is_overtaken { MirrorError::Overtaken } else { error.into() }
    }

    /// Reports the mirror's progress, for monitoring only.
    async fn report(&self, now: u64) -> Result<(), MirrorError> {
        let end = self.source.view().await?.next;
        let position = Some(self.origin.at(self.next).to_string());
        let checkpoint = Checkpoint { position, end, told: now, is_whole: false };
        match self
            .store
            .set(checkpoint::key(&self.mirror.what), checkpoint.to_bytes())
            .if_exists()
            .await
        {
            Ok(_) => Ok(()),
            Err(kv::Error::Conflict { .. }) => Err(MirrorError::Ended(self.mirror.what.clone())),
            Err(error) => Err(error.into()),
        }
    }
}

/// Collects the records that are already available, up to the limits of one step.
async fn gather(tail: &mut Tail, first: Stored) -> Vec<(Stored, Headers)> {
    let size =
        |record: &Stored, headers: &Headers| record.record.bytes() + headers.as_bytes().len();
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
