//! Shell: Streams the changes that take a standby from each cut to the next.
//!
//! The member reads pinned states, so writers do not wait for it. The next cut is taken only once
//! the previous one is sent, so a slow standby gets fewer and larger steps.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use zmesh_log::HostedLog;
use zmesh_mesh::HandlerError;
use zmesh_store::HostedStore;

use super::cut::{ClusterCut, Cutter, lacks_records};
use super::pages::PageWriter;
use super::wire::{CutInfo, StreamPiece};
use crate::codec::Wire;
use crate::kv::StoreBase;
use crate::log::changes::{NamedChange, TopicChange, TopicPosition};
use crate::log::copy::sending::TopicPlan;
use crate::log::group_of;
use crate::log::schedule::IDS_MAX;
use crate::log::table::{ListScheduled, ReadRecords};

/// The time between two cuts is this multiple of the last pause, within the bounds below. That
/// limits the share of time in which writers wait.
const PAUSES_PER_INTERVAL: u32 = 20;
const INTERVAL_MIN: Duration = Duration::from_millis(200);
const INTERVAL_MAX: Duration = Duration::from_millis(1_500);
/// How often the end of the last cut is resent while the cluster does not change, in milliseconds.
const HEARTBEAT_MS: u64 = 1_000;
/// The size up to which changes of the store are collected in one piece.
const PIECE_BYTES: usize = 64 << 10;
/// The size of the changes between two [breaks](StreamPiece::Break).
const BREAK_BYTES: usize = 4 << 20;
/// The most idempotency keys in a piece.
const PIECE_KEYS: usize = 256;

/// The stream of one standby.
pub(super) struct ChangeStream<'a> {
    cutter: &'a Cutter,
    out: PageWriter,
    /// The feature level of the standby.
    level: u32,
    /// The policy that was sent last.
    policy: Bytes,
    /// The number of bytes that had been written at the last break.
    last_break: usize,
}

impl<'a> ChangeStream<'a> {
    pub(super) fn new(cutter: &'a Cutter, out: PageWriter, level: u32) -> Self {
        Self { cutter, out, level, policy: Bytes::new(), last_break: 0 }
    }

    /// Sends `cut` to a standby whose store is at `revision` and whose log has `topics`, and then
    /// sends each later cut. `taken` is called with each of the later cuts.
    pub(super) async fn run(
        mut self,
        mut cut: ClusterCut,
        revision: Option<u64>,
        topics: Vec<TopicPosition>,
        taken: impl Fn(&ClusterCut),
    ) -> Result<Infallible, HandlerError> {
        self.send_first(&cut, revision, topics).await?;
        let mut info = cut.info.clone();
        let mut is_new = true;
        loop {
            if std::mem::take(&mut is_new) {
                self.out.put(&StreamPiece::End { cut: info.clone() }).await;
                self.out.flush().await;
            }
            let interval = (cut.pause * PAUSES_PER_INTERVAL).clamp(INTERVAL_MIN, INTERVAL_MAX);
            tokio::time::sleep(interval).await;
            let now = self.cutter.now();
            if self.cutter.has_changed(&cut).await {
                let next = self.cutter.take(cut.pause).await?;
                taken(&next);
                self.send_since(&next, &cut).await?;
                info = next.info.clone();
                cut = next;
                is_new = true;
            } else if info.taken == cut.info.taken || now >= info.taken + HEARTBEAT_MS {
                // The cluster has not changed, so the cut is still current. Resending it with a new
                // time keeps the standby's lag from growing.
                let note_age =
                    if info.note.is_empty() { 0 } else { info.note_age + now - info.taken };
                info = CutInfo { taken: now, note_age, ..info };
                is_new = true;
            }
        }
    }

    async fn send_first(
        &mut self,
        cut: &ClusterCut,
        revision: Option<u64>,
        topics: Vec<TopicPosition>,
    ) -> Result<(), HandlerError> {
        self.send_policy(cut).await;
        self.send_store(cut, revision.map_or(StoreBase::Unknown, StoreBase::Revision)).await;
        let topics = BTreeMap::from_iter(topics.into_iter().map(|it| (it.topic.clone(), it)));
        let groups = u16::try_from(cut.logs().count()).unwrap_or(u16::MAX);
        for (group, log) in cut.logs() {
            let is_here = |name: &&Bytes| {
                usize::from(group_of(&String::from_utf8_lossy(name), groups)) + 1 == group
            };
            // The standby's topics that the source lacks get a plan too, which deletes them.
            let gone = topics.keys().filter(is_here).filter(|name| log.topic(name).is_none());
            for name in Vec::from_iter(gone.chain(log.copied_names())) {
                self.send_topic(cut, group, log.plan(name, topics.get(name))).await?;
            }
        }
        self.send_keys(cut, None).await;
        Ok(())
    }

    async fn send_since(
        &mut self,
        cut: &ClusterCut,
        base: &ClusterCut,
    ) -> Result<(), HandlerError> {
        if !cut.store().shares_policy_with(base.store()) {
            self.send_policy(cut).await;
        }
        self.send_store(cut, StoreBase::Cut(base.store())).await;
        for (group, log) in cut.logs() {
            let Some(before) = base.states[group].machine() else { continue };
            for plan in log.plans_since(before) {
                self.send_topic(cut, group, plan).await?;
            }
        }
        self.send_keys(cut, Some(base)).await;
        Ok(())
    }

    async fn send_policy(&mut self, cut: &ClusterCut) {
        let policy = cut.store().portable_policy();
        let json = Bytes::from(serde_json::to_vec(&policy).unwrap_or_default());
        // Revision 0 means that the source has never had a policy.
        if policy.definition.revision > 0
            && json != std::mem::replace(&mut self.policy, json.clone())
        {
            self.out.put(&StreamPiece::Policy { json }).await;
        }
    }

    async fn send_store(&mut self, cut: &ClusterCut, base: StoreBase<'_>) {
        let mut changes = BytesMut::new();
        for change in cut.store().changes_since(base) {
            if let Some(mut change) = change {
                change.limit_to_level(self.level);
                if changes.len() + change.size() > PIECE_BYTES && !changes.is_empty() {
                    self.out.put(&StreamPiece::Store { changes: changes.split().freeze() }).await;
                    self.send_break().await;
                }
                change.write(&mut changes);
            }
            tokio::task::consume_budget().await;
        }
        if !changes.is_empty() {
            self.out.put(&StreamPiece::Store { changes: changes.freeze() }).await;
        }
    }

    async fn send_topic(
        &mut self,
        cut: &ClusterCut,
        group: usize,
        mut plan: TopicPlan,
    ) -> Result<(), HandlerError> {
        let id = cut.info.id;
        let name = plan.topic.clone();
        if let Some(change) = plan.opening.take() {
            self.send_change(&name, change, 0).await;
        }
        while let Some(read) = plan.next_read() {
            let from = read.from;
            let page =
                self.cutter.read(id, group, &ReadRecords { read, headers: Some(()) }).await?;
            let change = plan.take_batches(page.batches).ok_or_else(lacks_records)?;
            self.send_change(&name, change, plan.offsets.start - from).await;
            self.send_break().await;
        }
        while let Some(after) = plan.scheduled_after {
            let topic = name.clone().try_into().map_err(|_| lacks_records())?;
            let query = ListScheduled { topic, after, limit: IDS_MAX, with_records: true };
            let change = plan.take_scheduled(self.cutter.read(id, group, &query).await?);
            self.send_change(&name, change.ok_or_else(lacks_records)?, 1).await;
            self.send_break().await;
        }
        for change in plan.closing {
            self.send_change(&name, change, 0).await;
        }
        Ok(())
    }

    async fn send_change(&mut self, topic: &Bytes, change: TopicChange, records: u64) {
        let name = String::from_utf8_lossy(topic).into_owned();
        let is_new = matches!(change, TopicChange::Begin { .. });
        let change = NamedChange { topic: topic.clone(), change }.to_bytes();
        self.out.put(&StreamPiece::Topic { name, is_new, records, change }).await;
    }

    async fn send_keys(&mut self, cut: &ClusterCut, base: Option<&ClusterCut>) {
        for (group, state) in (0..).zip(&cut.states) {
            let after = base.map_or(0, |base| base.states[usize::from(group)].index);
            let mut keys = state.keys_after(after).peekable();
            while keys.peek().is_some() {
                let added = keys.by_ref().take(PIECE_KEYS).collect();
                self.out.put(&StreamPiece::Keys { group, added }).await;
            }
        }
    }

    async fn send_break(&mut self) {
        if self.out.written - self.last_break >= BREAK_BYTES {
            self.last_break = self.out.written;
            self.out.put(&StreamPiece::Break {}).await;
        }
    }
}
