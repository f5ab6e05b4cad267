//! Shell: Begins a run: checks both clusters, sets the target's own data aside, and makes it a standby.
//!
//! Invariant: nothing in the target changes before all checks have passed.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;

use bytes::Bytes;
use futures_util::future::try_join_all;
use zmesh_base::erased;
use zmesh_mesh::Mesh;
use zmesh_mesh::internals::*;
use zmesh_protocol::replica::copy::{CopyCommand, CopyVerdict, StandbyPhase, StandbyState};

use super::follower::StandbyRun;
use super::{full_disk, of_member, other_source};
use crate::cuts::note::StandbyNote;
use crate::cuts::reader::CopyMember;
use crate::cuts::wire::{CopyRequest, CutInfo};
use crate::error::ErrorCode;
use crate::kv::whole::PinnedView;
use crate::kv::{self, Kv};
use crate::levels::await_agreement;
use crate::log::changes::TopicPosition;
use crate::log::control::MirrorAction;
use crate::log::{self, Refusal, TopicOptions, group_of};
use crate::mirror::checkpoint::{self, MirrorCheckpoint};
use crate::mirror::checks::{first_own, has_data, list};
use crate::mirror::replaced::Replacement;
use crate::mirror::standby_groups::{StandbyGroups, state_of};
use crate::mirror::standby_policy::{self, StandbyPolicy};
use crate::mirror::{
    MirrorError, OPERATION_TIMEOUT, What, all_keys, aside, standby_promotion, status, target,
    upstream,
};
use crate::policy_copy::RestoredCredentials;

/// How long another process may be silent before this one takes over, in milliseconds.
const TAKEOVER_MS: u64 = 8_000;

/// One process that keeps a standby.
pub(in crate::mirror) struct WholeMirror<'a> {
    source: &'a Mesh,
    target: &'a Mesh,
    credentials: &'a RestoredCredentials,
    /// Whether the target's data may be replaced. It is cleared once the first run has begun.
    replaces: bool,
    store: Kv,
    process: u64,
    /// Whether this process has found the target to be a standby, or made it one.
    has_seen_standby: bool,
    /// Increases with each attempt, so that the attempts rotate through the members of the source.
    turn: usize,
}

impl<'a> WholeMirror<'a> {
    pub(in crate::mirror) fn new(
        source: &'a Mesh,
        target: &'a Mesh,
        credentials: &'a RestoredCredentials,
        replaces: bool,
    ) -> Self {
        let store = Kv::new(target).with_timeout(OPERATION_TIMEOUT);
        let process = target.unique_id();
        Self {
            source,
            target,
            credentials,
            replaces,
            store,
            process,
            has_seen_standby: false,
            turn: usize::from(process.to_le_bytes()[0]),
        }
    }

    /// Begins a run and copies until an error occurs, unless another process keeps the standby.
    #[erased]
    pub(in crate::mirror) async fn attempt(&mut self) -> Result<(), MirrorError> {
        let groups = StandbyGroups::of(self.target).await?;
        let state = state_of(&self.store).await?;
        let now = status::time_of(&self.store).await?;
        let is_following = state.phase == StandbyPhase::Following;
        self.has_seen_standby |= is_following;
        if is_following
            && state.process != self.process
            && now.abs_diff(state.heard) < TAKEOVER_MS
            && !self.replaces
        {
            return Ok(());
        }
        if !is_following && !self.replaces {
            self.check_not_promoted(&state).await?;
        }
        let (member, source) = self.reach(&groups).await?;
        let own = groups.client(0).cluster();
        if source.clusters().first().copied() == own {
            return Err(MirrorError::SameCluster(all_keys()));
        }
        let upstream = upstream::of_source(self.source, &all_keys()).await?;
        if upstream.iter().any(|it| Some(*it) == own) {
            return Err(MirrorError::Reversed(all_keys()));
        }
        let stored = Some(StandbyNote::of(&state.note)).filter(|_| is_following);
        let continues = |it: &StandbyNote| {
            it.clusters == source.clusters() && !(self.replaces && it.is_ahead_of(&source))
        };
        let (note, last_run) = match stored {
            Some(note) if continues(&note) => (note, state.run),
            Some(_) if !self.replaces => {
                return Err(other_source("it is another cluster, or has lost its log"));
            }
            stored => {
                let note = self.prepare(&groups, &source, stored.as_ref()).await?;
                (note, state_of(&self.store).await?.run)
            }
        };
        let note = StandbyNote { upstream, ..note };
        let follower = self
            .begin(groups, last_run + 1, &note, is_following.then(|| now.abs_diff(state.heard)))
            .await?;
        let Err(error) = self.follow(follower, &member, &source).await;
        Err(error)
    }

    /// Checks the mirror's rights in both clusters. Returns a member of the source, and the source's
    /// present state.
    async fn reach(
        &mut self,
        groups: &StandbyGroups,
    ) -> Result<(CopyMember, CutInfo), MirrorError> {
        let agreements = (0..groups.len()).map(|group| await_agreement(groups.client(group)));
        try_join_all(Vec::from_iter(agreements)).await.map_err(kv::Error::from)?;
        // No run has this number, so the command changes nothing. It only tests the mirror's
        // rights.
        match groups.submit(0, &CopyCommand::Close { run: u64::MAX }).await {
            Err(error) if error.code() == ErrorCode::Refused => {
                return Err(MirrorError::NotAdministrator("target"));
            }
            verdict => drop(verdict?),
        }
        self.turn += 1;
        let member = CopyMember::choose(self.source, self.turn).await.map_err(of_member)?;
        match member.ask(&CopyRequest::Describe {}).await {
            Ok(cut) => Ok((member, cut)),
            Err(error) if error.code == ErrorCode::Refused => {
                Err(MirrorError::NotAdministrator("source"))
            }
            Err(error) => Err(of_member(error)),
        }
    }

    async fn check_not_promoted(&self, state: &StandbyState) -> Result<(), MirrorError> {
        let record = self.store.get(checkpoint::promoted_key(&all_keys())).await?;
        if record.is_none() && state.phase == StandbyPhase::Independent {
            return Ok(());
        }
        let is_in_use = !self.has_seen_standby && has_data(self.target, &all_keys()).await?;
        Err(if is_in_use { MirrorError::InUse(all_keys()) } else { MirrorError::Ended(all_keys()) })
    }

    /// Prepares a target that is not yet a standby of this source, and returns its first note.
    #[erased]
    async fn prepare(
        &self,
        groups: &StandbyGroups,
        source: &CutInfo,
        former: Option<&StandbyNote>,
    ) -> Result<StandbyNote, MirrorError> {
        standby_policy::check_administrator(self.target).await?;
        let note = StandbyNote {
            clusters: source.clusters(),
            number: source.number,
            ..StandbyNote::default()
        };
        let mirrors = self.separate_mirrors().await?;
        if let Some(other) =
            mirrors.keys().find(|it| matches!(it, What::Keys(prefix) if !prefix.is_empty()))
        {
            return Err(MirrorError::Overlaps(other.clone()));
        }
        let keys = mirrors.get(&all_keys()).filter(|_| former.is_none());
        let position = keys.and_then(|it| it.position.as_deref()?.parse::<kv::Revision>().ok());
        let is_continued = keys.is_some_and(|it| !it.is_rewound)
            && position.is_none_or(|it| {
                it.cluster == note.clusters.first().copied() && it.number <= source.revision
            });
        let has_aside = async || {
            Ok::<_, kv::Error>(
                Replacement::load(&self.store, "").await?.is_some_and(|it| it.is_unconfirmed()),
            )
        };
        if is_continued {
            self.retire_topics(&adoptable(&mirrors, source)).await?;
            let has_aside = has_aside().await?;
            return Ok(StandbyNote { is_legacy: position.is_some(), has_aside, ..note });
        }
        let has_keys = has_data(self.target, &all_keys()).await?;
        if !self.replaces {
            if keys.is_some() {
                return Err(other_source("it is another cluster, or has lost changes"));
            }
            if let Some(own) =
                first_own(self.target, false).await?.or_else(|| has_keys.then(all_keys))
            {
                return Err(MirrorError::InUse(own));
            }
            self.retire_topics(&adoptable(&mirrors, source)).await?;
            return Ok(note);
        }
        // The target may hold the only copy, so an empty source never replaces it.
        let source_has_keys = has_data(self.source, &all_keys()).await?;
        if let Some(own) = first_own(self.target, true).await?.or_else(|| has_keys.then(all_keys))
            && !source_has_keys
            && (has_keys || first_own(self.source, true).await?.is_none())
        {
            return Err(MirrorError::SourceEmpty(if has_keys { all_keys() } else { own }));
        }
        standby_policy::check_replacement(self.source, self.target).await?;
        if former.is_some_and(|it| it.has_aside) || (keys.is_some() && has_aside().await?) {
            return Err(MirrorError::Unconfirmed(all_keys()));
        }
        standby_promotion::promote(self.target, false).await?;
        if keys.is_some() {
            crate::mirror::promote(self.target, &all_keys()).await?;
        }
        let has_aside = has_keys && self.set_keys_aside(groups, source).await?;
        self.fence_topics().await?;
        Ok(StandbyNote { replaces: true, has_aside, ..note })
    }

    /// The checkpoints of the target's mirrors of keys and topics.
    async fn separate_mirrors(&self) -> Result<BTreeMap<What, MirrorCheckpoint>, kv::Error> {
        let mut mirrors = BTreeMap::new();
        for entry in status::checkpoints(&self.store).await? {
            if let Some(what) = checkpoint::what_of(&entry.key) {
                mirrors.insert(what, MirrorCheckpoint::of(&entry)?);
            }
        }
        Ok(mirrors)
    }

    /// Keeps the keys that differ from the source's, for an undo. Returns whether there is a
    /// replacement to undo.
    async fn set_keys_aside(
        &self,
        groups: &StandbyGroups,
        source: &CutInfo,
    ) -> Result<bool, MirrorError> {
        let (theirs, their_pin) =
            PinnedView::pinned(&Kv::new(self.source).with_timeout(OPERATION_TIMEOUT)).await?;
        let (own, own_pin) = PinnedView::pinned(&self.store).await?;
        let kept = Replacement::of_whole(&self.store, &theirs, &own, async {
            // The ids of the kept collections must differ from all of the source's.
            Ok(groups.client(0).number_above(source.number + (1 << 32)).await?)
        });
        let kept = kept.await;
        tokio::join!(their_pin.release(), own_pin.release());
        kept
    }

    /// Sets aside the topics that have had records, except the mirrors that are named in `kept`.
    async fn retire_topics(&self, kept: &BTreeMap<String, u64>) -> Result<(), MirrorError> {
        for name in list(self.target).await? {
            let topic = target::topic(self.target, &name);
            let is_kept = kept.contains_key(&name) && target::mark(&topic).load().await?.is_some();
            let Some(view) = target::used(&topic).await?.filter(|_| !is_kept) else { continue };
            let holds = aside::describe(self.source, &topic, &view).await?;
            let aside = aside::retire(&self.store, &topic, &view).await?;
            tracing::warn!(topic = name, aside, holds, "set the target's topic aside");
        }
        Ok(())
    }

    /// Sets all topics aside, and leaves empty ones in their place that accept no records.
    ///
    /// The outbox runs until the standby begins, and the first copy would drop any record that it
    /// appends meanwhile. With the topics fenced, those records stay in the outbox, which is kept
    /// for an undo.
    async fn fence_topics(&self) -> Result<(), MirrorError> {
        let scheduled = self.store.scheduled_counts().await?.into_keys();
        for name in BTreeSet::from_iter(list(self.target).await?.into_iter().chain(scheduled)) {
            let topic = target::topic(self.target, &name);
            // A topic without records is set aside too, so that an undo brings back its options and
            // its consumer groups.
            if target::view(&topic).await?.is_none() {
                let options = TopicOptions::default();
                match target::change(&topic, 0, MirrorAction::Begin { aside: None, options }).await
                {
                    // The topic has just received its first record, so it is set aside below.
                    Err(log::Error::Refused(Refusal::OffsetMismatch { .. })) => {}
                    fenced => drop(fenced?),
                }
            }
            let is_fence = target::mark(&topic).load().await?.is_some()
                && target::used(&topic).await?.is_none();
            let Some(view) = target::view(&topic).await?.filter(|_| !is_fence) else { continue };
            let holds = aside::describe(self.source, &topic, &view).await?;
            let (aside, _) = aside::fence(&self.store, &topic, &view).await?;
            tracing::warn!(topic = name, aside, holds, "set the target's topic aside");
        }
        Ok(())
    }

    /// Begins a run in all Raft groups. `silent_ms` is how long an existing standby has had no contact.
    async fn begin(
        &mut self,
        groups: StandbyGroups,
        run: u64,
        note: &StandbyNote,
        silent_ms: Option<u64>,
    ) -> Result<StandbyRun, MirrorError> {
        let begin =
            |decided, note| CopyCommand::Begin { run, process: self.process, decided, note };
        // The store goes first: that fences the previous run, so the store's last cut is final, and
        // decides whether the log commits or discards its staged changes.
        if groups.submit(0, &begin(0, note.to_bytes())).await? != CopyVerdict::Done {
            return Err(MirrorError::Overtaken);
        }
        let state = state_of(&self.store).await?;
        let verdicts = groups.submit_to_logs(&begin(state.cut, Bytes::new())).await?;
        if state.run != run || verdicts.contains(&CopyVerdict::Overtaken) {
            return Err(MirrorError::Overtaken);
        }
        let mut stored =
            StandbyNote { upstream: note.upstream.clone(), ..StandbyNote::of(&state.note) };
        stored.is_whole &= !verdicts.contains(&CopyVerdict::Full);
        stored.lag_ms += silent_ms.unwrap_or(0);
        // A client may have written between the checks and now.
        if state.cut == 0 && !stored.is_legacy && !stored.replaces {
            let has_keys = has_data(self.target, &all_keys()).await?
                && self.store.get(checkpoint::key(&all_keys())).await?.is_none();
            if first_own(self.target, false).await?.is_some() || has_keys {
                standby_promotion::abandon(&groups).await?;
                return Err(MirrorError::Overtaken);
            }
        }
        self.replaces = false;
        self.has_seen_standby = true;
        let states = groups.states().await?;
        Ok(StandbyRun::new(self.target, groups, &states, stored))
    }

    #[erased]
    async fn follow(
        &self,
        mut follower: StandbyRun,
        member: &CopyMember,
        source: &CutInfo,
    ) -> Result<Infallible, MirrorError> {
        follower.check_source(source).await?;
        if let Some(spare_bytes) = follower.note.full_after {
            let positions = follower.groups.positions().await?;
            let trims = full_disk::trims(self.source, self.target, &positions, spare_bytes).await?;
            // The trims must come from this source, so it is checked after they were read.
            let source = member.ask(&CopyRequest::Describe {}).await.map_err(of_member)?;
            follower.check_source(&source).await?;
            follower.trim(trims).await?;
        }
        let mirrors = if follower.note.revision.is_none() {
            self.separate_mirrors().await?
        } else {
            BTreeMap::new()
        };
        let origins = adoptable(&mirrors, source);
        let mut topics = follower.groups.positions().await?;
        for TopicPosition { topic, origin, .. } in topics.iter_mut().filter(|it| it.is_legacy) {
            *origin = origins.get(&*String::from_utf8_lossy(topic)).copied().unwrap_or(0);
        }
        // The source raises its revisions above the standby's, because watchers of the standby must
        // see revisions rise.
        let above = self.store.state().await?.revision + 1;
        let revision = follower.note.revision;
        let request = CopyRequest::Follow { level: follower.level, revision, above, topics };
        let policy = StandbyPolicy::new(self.source, self.target, self.credentials).await?;
        let mut reader = member.open(&request).await.map_err(of_member)?;
        let ended = follower.run(&policy, &mut reader).await;
        reader.close().await;
        ended
    }
}

/// The topics that separate mirrors have copied from this source, each with the id of its source
/// topic. A standby continues those copies.
fn adoptable(
    mirrors: &BTreeMap<What, MirrorCheckpoint>,
    source: &CutInfo,
) -> BTreeMap<String, u64> {
    let logs = source.clusters().split_off(1);
    let origin = |(what, checkpoint): (&What, &MirrorCheckpoint)| {
        let (What::Topic(name), count @ 1..) = (what, u16::try_from(logs.len()).ok()?) else {
            return None;
        };
        let position = checkpoint.position.as_deref().filter(|_| !checkpoint.is_rewound)?;
        let (id, cluster) = position.split_once('@')?.1.split_once('.')?;
        let is_from_source = cluster == logs[usize::from(group_of(name, count))].to_string();
        Some((name.clone(), id.parse().ok().filter(|_| is_from_source)?))
    };
    mirrors.iter().filter_map(origin).collect()
}
