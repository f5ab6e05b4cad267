//! Shell: Reads the source's outbox for the checkpoints of mirrors.
//!
//! A mirror of keys notes the jobs whose effects are in the keys, in the same edit as the keys. A
//! mirror of a topic notes up to which revision the copy has the outbox's records. See
//! [`standby`](super::standby).

use bytes::BytesMut;
use zmesh_mesh::Mesh;

use super::REPORT_INTERVAL;
use super::checkpoint::{NotedJobs, OutboxCheckpoint};
use super::standby::Standby;
use crate::kv::command::outbox::{GroupId, Lane};
use crate::kv::outbox::{PROCESSED, SOURCE, entry_of, entry_rows, number};
use crate::kv::whole::PinnedView;
use crate::kv::{self, Entry, KeyRange, Kv, Revision};
use crate::log::name::put_name;
use crate::log::relayed::{Run, revision_of};
use zmesh_client::internals::*;

/// Finds out up to which revision of the source the copy of a topic has the outbox's records.
pub(super) struct RelayedRevision {
    source: Kv,
    topic: String,
    /// The result of the last [`read`](Self::read), if the store answered.
    found: Option<(Revision, u64)>,
    is_unused: bool,
    /// A revision and an offset: once the copy reaches the offset, it has the revision's records.
    awaited: Option<(Revision, u64)>,
}

impl RelayedRevision {
    pub(super) fn new(source: Kv, topic: &str) -> Self {
        Self { source, topic: topic.to_owned(), found: None, is_unused: true, awaited: None }
    }

    /// Reads the source's outbox. The topic is copied even while the store does not answer.
    pub(super) async fn read(&mut self) {
        let found = tokio::time::timeout(REPORT_INTERVAL, self.inspect()).await;
        self.found = found.ok().and_then(Result::ok);
    }

    /// Updates the notes. `end` is the source topic's end offset after the last read, and `copied`
    /// is the copy's end offset.
    pub(super) fn note(&mut self, notes: &mut OutboxCheckpoint, end: u64, copied: u64) {
        if let Some((revision, waiting)) = self.found.take() {
            notes.waiting = waiting;
            notes.is_unused = self.is_unused;
            notes.through.get_or_insert_with(|| Revision { number: 0, ..revision }.to_string());
            self.awaited.get_or_insert((revision, end));
        }
        if let Some((revision, _)) = self.awaited.take_if(|(_, end)| copied >= *end) {
            notes.through = Some(revision.to_string());
        }
    }

    /// The last revision whose records are all in the source topic, and the number of records that
    /// still wait in the outbox.
    async fn inspect(&mut self) -> Result<(Revision, u64), kv::Error> {
        let lane = Lane::records(self.topic.clone().into());
        let page = self.source.rows().list(entry_rows(&lane, 0)).keys_only().limit(1).await?;
        let (number, waiting) = match page.entries.first().and_then(|row| entry_of(&row.key)) {
            Some((_, first)) => {
                let backlog =
                    self.source.outbox().await?.into_iter().find(|it| it.topic == self.topic);
                (revision_of(first).saturating_sub(1), backlog.map_or(0, |it| it.records))
            }
            None => (page.revision, 0),
        };
        self.is_unused = self.is_unused && store_id(&self.source).await?.is_none();
        Ok((Revision { cluster: self.source.client().cluster(), number }, waiting))
    }
}

/// The number of records that wait in a store for the topics that `are_counted`.
pub(super) async fn waiting(
    store: &Kv,
    are_counted: impl Fn(&str) -> bool,
) -> Result<u64, kv::Error> {
    let backlogs = store.outbox().await?.into_iter().map(|it| (it.topic, it.records));
    let all = backlogs.chain(store.scheduled_counts().await?);
    Ok(all.filter(|(topic, _)| are_counted(topic)).map(|(_, records)| records).sum())
}

/// Whether a store's transactions have processed jobs: of one topic, or of any.
pub(super) async fn has_jobs(store: &Kv, topic: Option<&str>) -> Result<bool, kv::Error> {
    let mut prefix = BytesMut::from(PROCESSED);
    topic.into_iter().for_each(|topic| put_name(&mut prefix, topic.as_bytes()));
    Ok(first_row(store, KeyRange::prefix(prefix.freeze())).await?.is_some())
}

/// A store's id in the log, if it has ever used its outbox.
pub(super) async fn store_id(store: &Kv) -> Result<Option<u64>, kv::Error> {
    Ok(first_row(store, KeyRange::key(SOURCE)).await?.map(|row| number(Some(&row.value))))
}

/// Notes the jobs whose effects are in the keys of a view, whether the source or a cluster upstream
/// has processed them.
pub(super) async fn note_jobs(
    notes: &mut OutboxCheckpoint,
    view: &PinnedView,
    standby: &Standby,
    source: &Mesh,
) -> Result<(), kv::Error> {
    let (own, has_more) = view.newest_processed().await?;
    let copied = standby.jobs(source).await?;
    let jobs = |(GroupId { topic, name, id }, runs): (GroupId, Vec<Run>)| NotedJobs {
        topic: String::from_utf8_lossy(&topic).into_owned(),
        group: name,
        id,
        runs,
    };
    notes.jobs = own.into_iter().chain(copied.runs).map(jobs).collect();
    notes.lacks_jobs = has_more || copied.is_partial;
    Ok(())
}

async fn first_row(store: &Kv, range: KeyRange) -> Result<Option<Entry>, kv::Error> {
    Ok(store.rows().list(range).limit(1).await?.entries.pop())
}
