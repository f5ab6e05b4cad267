//! Shell: Copies the records of a topic, with their offsets.
//!
//! Where the target ends is how far the mirror is. The note only remembers which topic of the source it is.

use std::convert::Infallible;

use super::note::{self, Note};
use super::{Mirror, MirrorError, OPERATION_MAX, TELL_INTERVAL, is_elsewhere, target};
use crate::kv::{self, Kv};
use crate::log::{Bookmark, Error, Log, ReadLimits, Refusal, Stored, Tail, Topic, TopicView};
use crate::protocol::headers::Headers;

/// Records, and bytes, that are copied in one step, unless one record has more.
const RECORDS_MAX: usize = 4_096;
const BYTES_MAX: usize = 256 << 10;

/// A topic on its way.
struct Records<'a> {
    mirror: &'a Mirror,
    store: &'a Kv,
    source: Topic,
    target: Topic,
    /// The topic of the source, and an offset up to which nothing is missing here.
    origin: Bookmark,
    /// That of the target, and where it ends.
    view: TopicView,
    next: u64,
}

/// Copies until there is an error.
pub(super) async fn copy(
    mirror: &Mirror,
    store: &Kv,
    name: &str,
) -> Result<Infallible, MirrorError> {
    let topic = |node| Log::new(node).with_timeout(OPERATION_MAX).topic(name);
    let (source, target) = (topic(&mirror.source), topic(&mirror.target));
    mirror.check_distinct::<Error>(&*source.client().await?, &*target.client().await?).await?;
    if !target::may_mirror(&target).await? {
        return Err(MirrorError::Outdated);
    }
    let (origin, view) = match resume(mirror, store, &source, &target).await? {
        Some(found) => found,
        None => begin(mirror, store, &source, &target).await?,
    };
    let next = view.next;
    Records { mirror, store, source, target, origin, view, next }.follow().await
}

/// The topics of source and target, if something was copied already.
async fn resume(
    mirror: &Mirror,
    store: &Kv,
    source: &Topic,
    target: &Topic,
) -> Result<Option<(Bookmark, TopicView)>, MirrorError> {
    let view = match target.view().await {
        Ok(view) if view.next > 0 => view,
        Ok(_) | Err(Error::Refused(Refusal::TopicUnknown)) => return Ok(None),
        Err(error) => return Err(error.into()),
    };
    let note = store.get(note::key(&mirror.what)).await?.map(|entry| Note::of(&entry.value));
    let origin = note.and_then(|note| note.position?.parse::<Bookmark>().ok());
    let is_marked = target::mark(target).load().await?.is_some();
    let trouble = match origin.filter(|_| is_marked) {
        Some(origin) => match other_source(mirror, source, origin.at(view.next)).await? {
            None => return Ok(Some((origin, view))),
            Some(trouble) => trouble,
        },
        None => MirrorError::InUse(mirror.what.clone()),
    };
    if !mirror.replaces {
        return Err(trouble);
    }
    // The target may hold the only copy: keep it unless the source has the topic.
    source.view().await?;
    tracing::warn!(what = %mirror.what, reason = %trouble, "the topic is copied anew");
    target.delete().await?;
    Ok(None)
}

/// Makes the topic a mirror, before anything is copied.
async fn begin(
    mirror: &Mirror,
    store: &Kv,
    source: &Topic,
    target: &Topic,
) -> Result<(Bookmark, TopicView), MirrorError> {
    let first = source.view().await?;
    let origin = source.bookmark(first.first).ok_or(MirrorError::Overtaken)?;
    let note = Note { position: Some(origin.to_string()), end: first.next, told: mirror.now() };
    store.set(note::key(&mirror.what), note.to_bytes()).await?;
    match target.create(first.options).await {
        // An empty one may be there with options that somebody wanted.
        Ok(_) | Err(Error::Refused(Refusal::TopicExists)) => {}
        Err(error) => return Err(error.into()),
    }
    target::mark(target).store(0).await?;
    let view = target.view().await?;
    // Nobody else can append any more, but somebody may have just before.
    if view.next == 0 { Ok((origin, view)) } else { Err(MirrorError::InUse(mirror.what.clone())) }
}

/// What is wrong if the source has another topic than the one that was copied.
async fn other_source(
    mirror: &Mirror,
    source: &Topic,
    place: Bookmark,
) -> Result<Option<MirrorError>, MirrorError> {
    let limits = ReadLimits { records: 1, bytes: 1 };
    match source.read_at(&place, limits).await {
        Ok(_) | Err(Error::Refused(Refusal::OffsetTooOld { .. })) => Ok(None),
        Err(error) if is_elsewhere(error.code()) => {
            let (what, reason) = (mirror.what.clone(), error.to_string());
            Ok(Some(MirrorError::OtherSource { what, reason }))
        }
        Err(error) => Err(error.into()),
    }
}

impl Records<'_> {
    async fn follow(mut self) -> Result<Infallible, MirrorError> {
        let mut tail = self.tail();
        let mut told = 0;
        loop {
            let now = self.mirror.now();
            if now.saturating_sub(told) > TELL_INTERVAL.as_secs() * 1_000 {
                self.tell(now).await?;
                told = now;
            }
            let first = tokio::select! {
                first = tail.next() => first,
                () = tokio::time::sleep(TELL_INTERVAL) => continue,
            };
            match first {
                Ok(first) => {
                    let records = gather(&mut tail, first).await;
                    let copied = target::copy(&self.target, &self.view, self.next, &records).await;
                    self.next = copied.map_err(|error| self.not_copied(error))?;
                }
                Err(Error::Refused(Refusal::OffsetTooOld { first })) => {
                    tracing::warn!(
                        what = %self.mirror.what, copied = self.next, first,
                        "the source has dropped records that were not copied: the mirror begins anew at its first"
                    );
                    // Readers of the mirror have to notice that something is missing, as they would at the source.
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

    fn not_copied(&self, error: Error) -> MirrorError {
        let Error::Refused(refusal) = error else { return error.into() };
        if matches!(refusal, Refusal::CursorMissing | Refusal::TopicUnknown) {
            return MirrorError::Ended(self.mirror.what.clone());
        }
        let is_overtaken = matches!(refusal, Refusal::OffsetMismatch { .. });
        if is_overtaken { MirrorError::Overtaken } else { error.into() }
    }

    /// Notes how far the mirror is, for people.
    async fn tell(&self, now: u64) -> Result<(), MirrorError> {
        let end = self.source.view().await?.next;
        let position = Some(self.origin.at(self.next).to_string());
        let note = Note { position, end, told: now };
        match self.store.set(note::key(&self.mirror.what), note.to_bytes()).if_exists().await {
            Ok(_) => Ok(()),
            Err(kv::Error::Conflict { .. }) => Err(MirrorError::Ended(self.mirror.what.clone())),
            Err(error) => Err(error.into()),
        }
    }
}

/// The records that are already there, as many as are copied in one step.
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
        // An error comes again with the next call.
        let Ok(next) = next else { break };
        bytes += size(&next, tail.headers());
        records.push((next, tail.headers().clone()));
    }
    records
}
