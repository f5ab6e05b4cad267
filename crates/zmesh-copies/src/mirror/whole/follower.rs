//! Shell: Stages the changes of a source's cuts in a standby, and commits them.
//!
//! The store's commit decides: once the store has committed a cut, every Raft group of the log
//! commits it too, through this run, the next run or the promotion.
//!
//! Invariant: a standby that has had a whole cut commits only whole cuts, unless its disk is
//! [full](super::full_disk).

use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::future::try_join_all;
use zmesh_base::erased;
use zmesh_base::time::{Clock, Time};
use zmesh_mesh::internals::*;
use zmesh_mesh::{HandlerError, Mesh};
use zmesh_protocol::replica::copy::{CopyCommand, CopyVerdict, KeyChanges, StandbyState};

use super::{full_disk, of_member, other_source};
use crate::codec::Wire;
use crate::cuts::note::StandbyNote;
use crate::cuts::reader::SessionReader;
use crate::cuts::wire::{CutInfo, StreamPiece};
use crate::error::ErrorCode;
use crate::log::changes::{NamedChange, STAGED, TopicChange};
use crate::mirror::standby_groups::StandbyGroups;
use crate::mirror::standby_policy::StandbyPolicy;
use crate::mirror::{MirrorError, REPORT_INTERVAL, RETRY_DELAY, all_keys, duplicates};

/// The size up to which changes are collected in one entry. It is small, because a read of the log
/// loads whole entries.
const ENTRY_BYTES: usize = 256 << 10;
/// The size from which the changes are staged without waiting for the end of their cut.
const UNSTAGED_BYTES_MAX: usize = 2 << 20;
/// How long a run that is behind may merge further cuts into one commit.
const COMMIT_DELAY_MAX: Duration = Duration::from_millis(500);
/// How long a run waits for disk space, which the parts of an earlier run may still occupy.
const SPACE_WAIT_MAX: Duration = Duration::from_secs(10);
/// The most topics whose lag is stored in a note.
const NOTED_TOPICS_MAX: usize = 256;

/// One run: stages and commits the stream of one session with the source.
pub(super) struct StandbyRun {
    pub(super) groups: StandbyGroups,
    pub(super) note: StandbyNote,
    /// The standby's feature level when the run began. The source sends only what that level has.
    pub(super) level: u32,
    clock: Clock,
    run: u64,
    /// The last cut that the store has committed, and the number for the next cut.
    committed: u64,
    cut: u64,
    /// When the note was committed.
    noted: Time,
    memo: Bytes,
    queues: Vec<GroupQueue>,
    /// The number of records that each topic has received since the last commit.
    records: BTreeMap<String, u64>,
}

/// The changes for one Raft group.
#[derive(Default)]
struct GroupQueue {
    parts: VecDeque<QueuedPart>,
    bytes: usize,
    next_part: u64,
    is_staged: bool,
    /// The size of the changes that were staged since the last commit.
    staged_bytes: u64,
    /// The number of idempotency keys that the Raft group was last asked to keep. `None` if keys
    /// were added since.
    kept: Option<u64>,
}

#[derive(Default)]
struct QueuedPart {
    keys: Option<KeyChanges>,
    changes: BytesMut,
    has_new_topic: bool,
}

impl StandbyRun {
    pub(super) fn new(
        node: &Mesh,
        groups: StandbyGroups,
        states: &[StandbyState],
        note: StandbyNote,
    ) -> Self {
        Self {
            level: groups.level(),
            groups,
            note: StandbyNote { is_catching_up: true, ..note },
            clock: node.clock(),
            run: states[0].run,
            committed: states[0].cut,
            cut: states.iter().map(|state| state.cut).max().unwrap_or(0) + 1,
            noted: node.clock().now(),
            memo: states[0].memo.clone(),
            queues: states.iter().map(|_| GroupQueue::default()).collect(),
            records: BTreeMap::new(),
        }
    }

    /// Fails if the source is another cluster, or has lost changes that were copied. The standby
    /// may then be all that is left of that data.
    pub(super) async fn check_source(&mut self, source: &CutInfo) -> Result<(), MirrorError> {
        if source.clusters() != self.note.clusters {
            return Err(other_source("it is another cluster, or has lost its log"));
        }
        if !self.note.is_ahead_of(source) {
            return Ok(());
        }
        self.note.is_rewound = true;
        self.report().await?;
        Err(other_source(
            "the source has lost changes, as if it was restored from an older disk image",
        ))
    }

    /// Drops each topic's records below an offset, without the cut that drops them.
    pub(super) async fn trim(&mut self, trims: Vec<(String, u64)>) -> Result<(), MirrorError> {
        if trims.is_empty() {
            return Ok(());
        }
        tracing::warn!(
            topics = trims.len(),
            "the standby's disk is full: dropping the records that the source has dropped; until \
             it has caught up, it is not one state of the source"
        );
        for (name, first) in trims {
            let group = self.groups.place_of(&name).ok_or_else(|| too_small("it has no log"))?;
            let change = NamedChange { topic: name.into(), change: TopicChange::Trim { first } };
            self.queues[group].push(Some(STAGED), &change.to_bytes(), false);
        }
        self.stage().await?;
        self.age_note();
        self.note.is_whole = false;
        self.commit().await
    }

    /// Copies until an error occurs.
    pub(super) async fn run(
        &mut self,
        policy: &StandbyPolicy<'_>,
        reader: &mut SessionReader,
    ) -> Result<Infallible, MirrorError> {
        self.check_source(&reader.info.cut).await?;
        self.report().await?;
        for queue in &mut self.queues {
            // A session begins by sending all idempotency keys, so the old ones are dropped.
            queue.push_keys(KeyChanges { replaces: true, ..KeyChanges::default() });
        }
        // A complete cut whose commit is deferred while further pieces have already arrived, so
        // that a run that is behind commits several cuts together.
        let mut ended = None;
        loop {
            let is_late = self.clock.now() > self.noted + COMMIT_DELAY_MAX;
            let arrived = if is_late && ended.is_some() {
                None
            } else {
                reader.try_next().map_err(of_member)?
            };
            let piece = match (arrived, ended.take()) {
                (Some(piece), _) => piece,
                (None, Some(cut)) => {
                    self.commit_whole(&cut, reader).await?;
                    continue;
                }
                (None, None) => {
                    // An idle source resends its cut, which shows that this process is alive.
                    // During a long cut, a timeout triggers the report instead.
                    let is_staging =
                        self.note.is_catching_up || self.queues.iter().any(|it| it.is_staged);
                    match tokio::time::timeout(REPORT_INTERVAL, reader.next()).await {
                        Ok(piece) => piece.map_err(of_member)?,
                        Err(_) if is_staging => StreamPiece::Break {},
                        Err(_) => continue,
                    }
                }
            };
            if let StreamPiece::End { cut } = piece {
                self.check_source(&cut).await?;
                if self.groups.level() > self.level {
                    return Err(of_member(HandlerError::new(
                        ErrorCode::Busy,
                        "the standby was upgraded",
                    )));
                }
                self.keep_keys(&cut);
                ended = Some(cut);
            } else {
                self.take(piece, policy).await?;
            }
        }
    }

    #[erased]
    async fn take(
        &mut self,
        piece: StreamPiece,
        policy: &StandbyPolicy<'_>,
    ) -> Result<(), MirrorError> {
        match piece {
            StreamPiece::Policy { json } => {
                if self.memo.is_empty() && self.note.replaces {
                    self.memo = policy.remember().await?;
                    self.commit_store(self.committed, self.memo.clone()).await?;
                }
                self.memo = policy.adopt(&json, &self.memo).await?;
                self.commit_store(self.committed, self.memo.clone()).await?;
            }
            StreamPiece::Store { changes } => self.queues[0].push(None, &changes, false),
            StreamPiece::Topic { name, is_new, records, change } => {
                let group =
                    self.groups.place_of(&name).ok_or_else(|| too_small("it has no log"))?;
                self.queues[group].push(Some(STAGED), &change, is_new);
                if self.records.len() < NOTED_TOPICS_MAX || self.records.contains_key(&name) {
                    let noted = self.records.entry(name).or_default();
                    *noted = (*noted + records).max(1);
                }
            }
            StreamPiece::Keys { group, added } => {
                let places = Vec::from_iter(
                    (0..self.queues.len()).filter(|it| self.has_keys_of(*it, group.into())),
                );
                for place in places {
                    self.queues[place]
                        .push_keys(KeyChanges { added: added.clone(), ..KeyChanges::default() });
                }
            }
            // A first copy commits in parts: the standby may lack the memory for both the staged
            // and the committed data, and has no consistent state to protect yet.
            StreamPiece::Break {} if !(self.note.is_whole || self.note.is_legacy) => {
                self.age_note();
                self.note.revision = None;
                self.commit().await?;
            }
            StreamPiece::Break {} | StreamPiece::Digest { .. } | StreamPiece::End { .. } => {}
        }
        if self.queues.iter().map(|it| it.bytes).sum::<usize>() > UNSTAGED_BYTES_MAX {
            self.stage().await?;
        }
        if self.clock.now() >= self.noted + REPORT_INTERVAL {
            self.report().await?;
        }
        Ok(())
    }

    /// Whether the standby's Raft group `own` gets the idempotency keys of the source's Raft group
    /// `source`. A key does not name its topic, so if the clusters have different numbers of Raft
    /// groups, each Raft group of the log gets the keys of all.
    fn has_keys_of(&self, own: usize, source: usize) -> bool {
        own == source || (own > 0 && source > 0 && self.queues.len() != self.note.clusters.len())
    }

    /// Drops the idempotency keys that the source has dropped.
    fn keep_keys(&mut self, cut: &CutInfo) {
        for own in 0..self.queues.len() {
            let groups =
                cut.groups.iter().enumerate().filter(|(source, _)| self.has_keys_of(own, *source));
            let kept = Some(groups.map(|(_, group)| group.keys).sum());
            if self.queues[own].kept != kept {
                self.queues[own].push_keys(KeyChanges { kept, ..KeyChanges::default() });
            }
        }
    }

    async fn commit_whole(
        &mut self,
        cut: &CutInfo,
        reader: &SessionReader,
    ) -> Result<(), MirrorError> {
        self.stage().await?;
        let upstream = Some(StandbyNote::of(&cut.note)).filter(|_| !cut.note.is_empty());
        if upstream
            .iter()
            .flat_map(StandbyNote::sources)
            .any(|it| Some(it) == self.groups.client(0).cluster())
        {
            return Err(MirrorError::Reversed(all_keys()));
        }
        let has_caught_up = self.note.is_catching_up;
        self.note = StandbyNote {
            indexes: cut.groups.iter().map(|group| group.index).collect(),
            member: reader.member.id.to_string(),
            cut: cut.id,
            taken: cut.taken,
            revision: Some(cut.revision),
            number: cut.number,
            is_whole: upstream.as_ref().is_none_or(|it| it.is_whole || it.is_legacy),
            is_legacy: false,
            is_catching_up: false,
            full_after: None,
            lag_ms: reader.age_ms(cut) + cut.note_age + upstream.map_or(0, |it| it.lag_ms),
            revisions: cut.revision.saturating_sub(self.note.revision.unwrap_or(cut.revision)),
            records: std::mem::take(&mut self.records),
            ..std::mem::take(&mut self.note)
        };
        self.commit().await?;
        if has_caught_up {
            tracing::info!(revision = cut.revision, "the standby has caught up");
        }
        if has_caught_up && self.note.replaces {
            duplicates::delete_if_nothing_else(self.groups.client(0).node()).await?;
        }
        Ok(())
    }

    /// Commits the changes received so far: in the store, with the note, and then in the log.
    async fn commit(&mut self) -> Result<(), MirrorError> {
        self.stage().await?;
        let run = self.run;
        let cut = self.cut;
        self.commit_store(cut, Bytes::new()).await?;
        self.committed = cut;
        self.cut = cut + 1;
        self.queues.iter_mut().for_each(|queue| queue.staged_bytes = 0);
        let staged = self.queues.iter_mut().map(|queue| std::mem::take(&mut queue.is_staged));
        let staged = Vec::from_iter(
            staged.enumerate().filter(|(group, is_staged)| *is_staged && *group > 0),
        );
        let command = CopyCommand::Commit { run, cut, note: Bytes::new(), memo: Bytes::new() };
        let verdicts =
            try_join_all(staged.iter().map(|(group, _)| self.groups.submit(*group, &command)))
                .await?;
        if verdicts.contains(&CopyVerdict::Full) {
            self.note.is_whole = false;
            self.report().await?;
        }
        verdicts.into_iter().try_for_each(accepted)
    }

    /// Stores the note without a new cut, which shows that this process is alive.
    async fn report(&mut self) -> Result<(), MirrorError> {
        self.age_note();
        self.commit_store(self.committed, Bytes::new()).await
    }

    fn age_note(&mut self) {
        let elapsed = self.clock.now().saturating_since(self.noted).as_millis();
        self.note.lag_ms += u64::try_from(elapsed).unwrap_or(0);
        self.noted = self.clock.now();
        self.note.revisions = self.note.revisions.max(1);
    }

    async fn commit_store(&mut self, cut: u64, memo: Bytes) -> Result<(), MirrorError> {
        if !memo.is_empty() {
            self.age_note();
        }
        self.noted = self.clock.now();
        let command = CopyCommand::Commit { run: self.run, cut, note: self.note.to_bytes(), memo };
        accepted(self.groups.submit(0, &command).await?)
    }

    /// Stages the queued parts. While the standby's disk refuses them, its note says so.
    async fn stage(&mut self) -> Result<(), MirrorError> {
        let deadline = self.clock.now() + SPACE_WAIT_MAX;
        loop {
            match self.try_stage().await {
                Err(MirrorError::Kv(error)) if error.code() == ErrorCode::NoSpace => {}
                staged => return staged,
            }
            // The discarded parts of an earlier run take space until trims make a rewrite pay.
            let staged_bytes = self.queues.iter().map(|it| it.staged_bytes).sum();
            self.note.full_after = self.note.full_after.max(Some(staged_bytes));
            self.report().await?;
            if self.clock.now() >= deadline {
                return Err(full_disk::error());
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Stages the queued parts: in order within each Raft group, and concurrently across Raft
    /// groups. A part stays queued until it is accepted.
    async fn try_stage(&mut self) -> Result<(), MirrorError> {
        let groups = &self.groups;
        let run = self.run;
        let cut = self.cut;
        let staging = self.queues.iter_mut().enumerate().map(|(group, queue)| async move {
            queue.bytes = 0;
            while let Some(QueuedPart { keys, changes, .. }) = queue.parts.front() {
                let part = queue.next_part;
                let keys = keys.clone();
                let bytes = changes.len() as u64;
                let changes = Bytes::copy_from_slice(changes);
                let verdict = groups
                    .submit(group, &CopyCommand::Stage { run, part, cut, keys, changes })
                    .await?;
                if verdict != CopyVerdict::Done {
                    return Ok(verdict);
                }
                queue.parts.pop_front();
                queue.next_part = part + 1;
                queue.staged_bytes += bytes;
                queue.is_staged = true;
            }
            Ok::<_, MirrorError>(CopyVerdict::Done)
        });
        let verdicts = try_join_all(Vec::from_iter(staging)).await?;
        if verdicts[0] == CopyVerdict::Mismatch && self.note.revision.take().is_some() {
            // The store does not have the revision in the note. Without one, the next run compares
            // all keys.
            self.report().await?;
        }
        verdicts.into_iter().try_for_each(accepted)
    }
}

impl GroupQueue {
    /// Queues changes. Each entry begins with `prefix`, and has at most one new topic, because the
    /// entry's index becomes that topic's id.
    fn push(&mut self, prefix: Option<u8>, changes: &[u8], is_new_topic: bool) {
        let fits = |it: &QueuedPart| {
            it.keys.is_none()
                && it.changes.len() + changes.len() <= ENTRY_BYTES
                && !(it.has_new_topic && is_new_topic)
        };
        if !self.parts.back().is_some_and(fits) {
            self.parts.push_back(QueuedPart::default());
        }
        let part = self.parts.back_mut().expect("there is one");
        prefix
            .filter(|_| part.changes.is_empty())
            .into_iter()
            .for_each(|it| part.changes.put_u8(it));
        part.changes.extend_from_slice(changes);
        part.has_new_topic |= is_new_topic;
        self.bytes += changes.len();
    }

    /// Queues changes of the idempotency keys. They join the last part unless it is full or drops
    /// keys, which must happen before these are added.
    fn push_keys(&mut self, changes: KeyChanges) {
        self.bytes += changes.size();
        self.kept = changes.kept;
        let fits = |it: &QueuedPart| {
            let keys = it.keys.as_ref();
            it.changes.len() + keys.map_or(0, Wire::size) <= ENTRY_BYTES
                && keys.is_none_or(|it| it.kept.is_none())
        };
        if !self.parts.back().is_some_and(fits) {
            self.parts.push_back(QueuedPart::default());
        }
        let keys = self.parts.back_mut().expect("there is one").keys.get_or_insert_default();
        keys.added.extend(changes.added);
        keys.replaces = keys.replaces || changes.replaces;
        keys.kept = changes.kept;
    }
}

fn accepted(verdict: CopyVerdict) -> Result<(), MirrorError> {
    match verdict {
        CopyVerdict::Done => Ok(()),
        CopyVerdict::Full => {
            Err(too_small("its members have less memory, or it has fewer log groups"))
        }
        CopyVerdict::Mismatch | CopyVerdict::Overtaken => Err(MirrorError::Overtaken),
    }
}

fn too_small(reason: &str) -> MirrorError {
    MirrorError::Unfit(format!("it cannot hold what the source has, because {reason}"))
}
