//! Shell: Mirrors a whole cluster below feature level 6: one mirror of all keys, and one of each topic.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::task::{AbortHandle, JoinSet};
use zmesh_base::erased;
use zmesh_base::feature::Feature;
use zmesh_base::time::Time;
use zmesh_protocol::access::ledger::StoredPolicy;

use super::checkpoint::{self, MirrorCheckpoint};
use super::checks::{first_own, has_data, list};
use super::notes::{ClusterNotes, NOT_YET};
use super::{Mirror, MirrorError, OPERATION_TIMEOUT, RETRY_DELAY, What};
use super::{aside, held, status, target};
use crate::kv::table::AddFeed;
use crate::kv::{self, Condition, Feed, Kv, Operation, OutboxCommand};
use crate::log;
use crate::log::control::MirrorAction;
use crate::node::Node;

/// The delay before a topic whose mirror has failed is tried again.
const RESTART_DELAY: Duration = Duration::from_secs(30);

/// Copies the keys, topics, consumer groups, feeds and access policy of one cluster to another.
#[derive(Clone, Debug)]
pub(super) struct PartMirrors {
    source: Node,
    target: Node,
    replaces: bool,
}

/// Runs the mirrors of the topics, and copies the feeds, the policy and the list of omitted parts.
struct Supervisor<'a> {
    whole: &'a PartMirrors,
    source: Kv,
    target: Kv,
    topic_count: Arc<AtomicUsize>,
    tasks: JoinSet<(String, MirrorError)>,
    running: BTreeMap<String, AbortHandle>,
    /// The topics whose mirror has failed: when, and why.
    failed: BTreeMap<String, (Time, String)>,
    is_first_round: bool,
    /// The revision of the keys before the source's topics were last listed, and those topics.
    listed: (u64, BTreeSet<String>),
    stored: Option<ClusterNotes>,
}

impl PartMirrors {
    pub(super) fn new(source: &Node, target: &Node, replaces: bool) -> Self {
        Self { source: source.clone(), target: target.clone(), replaces }
    }

    /// Copies until the mirror of the keys meets a permanent error, and returns it. A topic that
    /// cannot be copied is retried, and a promotion reports it as omitted. If the source deletes a
    /// topic, its copy is deleted too.
    pub(super) async fn run(&self) -> MirrorError {
        let store = |node| Kv::new(node).with_timeout(OPERATION_TIMEOUT);
        while let Err(error) = self.check_start().await {
            if !error.is_transient() {
                return error;
            }
            tracing::warn!(%error, "waiting for the clusters");
            tokio::time::sleep(RETRY_DELAY).await;
        }
        let mut supervisor = Supervisor {
            whole: self,
            source: store(&self.source),
            target: store(&self.target),
            topic_count: Arc::default(),
            tasks: JoinSet::new(),
            running: BTreeMap::new(),
            failed: BTreeMap::new(),
            is_first_round: true,
            listed: Default::default(),
            stored: None,
        };
        let keys = supervisor.mirror(What::Keys(String::new()));
        tokio::select! {
            biased;
            error = keys.run() => error,
            never = supervisor.run() => match never {},
        }
    }

    /// Checks that the target's own topics may be replaced. The mirror of the keys checks only
    /// keys, and a cluster may have nothing but topics.
    async fn check_start(&self) -> Result<(), MirrorError> {
        let store = Kv::new(&self.target);
        let keys = What::Keys(String::new());
        if store.get(checkpoint::key(&keys)).await?.is_some() {
            return Ok(());
        }
        let Some(own) = first_own(&self.target, false).await? else { return Ok(()) };
        if !self.replaces {
            return Err(MirrorError::InUse(own));
        }
        if first_own(&self.source, true).await?.is_none() && !has_data(&self.source, &keys).await? {
            return Err(MirrorError::SourceEmpty(own));
        }
        Ok(())
    }
}

impl Supervisor<'_> {
    fn mirror(&self, what: What) -> Mirror {
        let PartMirrors { source, target, replaces } = self.whole;
        let (revision, topics) = &self.listed;
        let mirror = Mirror {
            absent_at: if topics.contains(what.name()) { 0 } else { *revision },
            cluster: Some(Arc::clone(&self.topic_count)),
            ..Mirror::new(source, target, what)
        };
        if *replaces && self.is_first_round { mirror.replace() } else { mirror }
    }

    async fn run(&mut self) -> Infallible {
        let mut last_error = None;
        loop {
            let error = self.round().await.err().map(|error| error.to_string());
            if let Some(error) = error.as_ref().filter(|_| error != last_error) {
                tracing::warn!(
                    error,
                    "cannot follow the source's topics, feeds and policy; retrying"
                );
            }
            last_error = error;
            tokio::time::sleep(RETRY_DELAY / 2).await;
        }
    }

    #[erased]
    async fn round(&mut self) -> Result<(), MirrorError> {
        // The mirror of the keys checks both clusters, so nothing else is touched until it has a
        // position in this source.
        let keys = self.target.get(checkpoint::key(&What::Keys(String::new()))).await?;
        let position = keys
            .and_then(|it| MirrorCheckpoint::of(&it.value).position?.parse::<kv::Revision>().ok());
        let cluster = self.source.pinned().await?.client().cluster();
        let Some(position) = position.filter(|it| it.cluster == cluster) else { return Ok(()) };
        let mirrored = status::entries_of(&self.target, checkpoint::PREFIXES[1]).await?;
        let mirrored = mirrored.iter().filter_map(|it| {
            Some((checkpoint::what_of(&it.key)?, MirrorCheckpoint::of(&it.value)))
        });
        let mut mirrored =
            BTreeMap::from_iter(mirrored.map(|(what, it)| (what.name().to_owned(), it)));
        let topics = list(&self.whole.source).await?;
        self.topic_count.store(topics.len(), Ordering::Relaxed);
        self.collect_failures();
        for name in Vec::from_iter(mirrored.keys().cloned()) {
            let is_suspect = !topics.contains(&name) || !self.running.contains_key(&name);
            if is_suspect && self.is_deleted(&name, &mirrored[&name], cluster).await? {
                self.delete(&name).await?;
                mirrored.remove(&name);
            }
        }
        self.failed.retain(|name, _| topics.contains(name));
        let strays =
            self.strays(|name| topics.contains(name) || mirrored.contains_key(name)).await?;
        topics.iter().for_each(|name| self.start(name));
        self.listed = (position.number, topics.clone());
        self.is_first_round = false;
        let missing = topics.iter().filter(|name| !mirrored.contains_key(*name));
        let missing = missing.map(|name| (name, NOT_YET));
        let failed = self.failed.iter().map(|(name, (_, reason))| (name, reason.as_str()));
        let strays =
            strays.iter().map(|name| (name, "it is the target's own, and the source lacks it"));
        let mut omitted = BTreeMap::from_iter(
            missing
                .chain(failed)
                .chain(strays)
                .map(|(name, why)| (format!("topic {name}"), why.to_owned())),
        );
        self.copy_feeds(|topic| mirrored.contains_key(topic), &mut omitted).await?;
        self.store_notes(omitted).await
    }

    /// Returns the topics that only the target has. A replacement instead sets them aside and
    /// deletes their feeds, because their jobs would run again on keys that already have the
    /// effects.
    async fn strays(
        &self,
        is_of_source: impl Fn(&str) -> bool,
    ) -> Result<Vec<String>, MirrorError> {
        let mut strays = Vec::new();
        for name in list(&self.whole.target).await? {
            let topic = target::topic(&self.whole.target, &name);
            let view = if is_of_source(&name) { None } else { target::used(&topic).await? };
            let Some(view) = view else { continue };
            if !(self.whole.replaces && self.is_first_round) {
                strays.push(name);
                continue;
            }
            for feed in self.target.feeds().await? {
                if feed.topic == name {
                    self.target.delete_feed(&feed.name).await?;
                }
            }
            self.target.clear(checkpoint::promoted_key(&What::Topic(name.clone()))).await?;
            let aside = aside::retire(&self.target, &topic, &view, true).await?;
            tracing::warn!(topic = name, aside, "set aside a topic that the source lacks");
        }
        Ok(strays)
    }

    fn collect_failures(&mut self) {
        while let Some(ended) = self.tasks.try_join_next() {
            let Ok((name, error)) = ended else { continue };
            let reason = error.to_string();
            tracing::warn!(topic = name, reason, "a topic is not being copied");
            self.failed.insert(name, (self.whole.target.clock().now(), reason));
        }
        self.running.retain(|_, task| !task.is_finished());
    }

    fn start(&mut self, name: &str) {
        let now = self.whole.target.clock().now();
        if self.running.contains_key(name)
            || self.failed.get(name).is_some_and(|(at, _)| now < *at + RESTART_DELAY)
        {
            return;
        }
        self.failed.remove(name);
        let mirror = self.mirror(What::Topic(name.to_owned()));
        let owned = name.to_owned();
        self.running
            .insert(name.to_owned(), self.tasks.spawn(async move { (owned, mirror.run().await) }));
    }

    /// Whether the Raft group that a topic was copied from has deleted the topic. If the source has
    /// lost its whole log, the Raft group has another id. That does not count as a deletion,
    /// because the copy may be all that is left.
    async fn is_deleted(
        &self,
        name: &str,
        copy: &MirrorCheckpoint,
        store: Option<uuid::Uuid>,
    ) -> Result<bool, MirrorError> {
        let topic = target::topic(&self.whole.source, name);
        let log = topic.client().await?.pinned().await.map_err(log::Error::from)?.cluster();
        let is_from = |position: &Option<String>, cluster: Option<uuid::Uuid>| {
            position.as_deref().and_then(checkpoint::cluster_of).and_then(|it| it.parse().ok())
                == cluster
        };
        let origin = copy.position.as_deref().and_then(|it| it.parse::<log::Bookmark>().ok());
        let is_ours = is_from(&copy.position, log) && is_from(&copy.outbox.through, store);
        Ok(is_ours
            && (target::view(&topic).await?.is_none()
                || topic.bookmark(0) != origin.map(|it| it.at(0))))
    }

    /// Deletes a copy. Its checkpoint goes last, so that an interrupted deletion is repeated.
    async fn delete(&mut self, name: &str) -> Result<(), MirrorError> {
        self.running.remove(name).into_iter().for_each(|task| task.abort());
        self.failed.remove(name);
        let what = What::Topic(name.to_owned());
        let topic = target::topic(&self.whole.target, name);
        if self.target.get(checkpoint::promoted_key(&what)).await?.is_some() {
            return Ok(());
        }
        if let Some(view) = target::view(&topic).await? {
            if target::mark(&topic).load().await?.is_some() {
                target::count(&topic, view.id, MirrorAction::Promote { next: 0 }).await?;
            }
            topic.delete().await?;
        }
        held::store::clear(&self.target, name).await?;
        let clear = self.target.txn().then(Operation::clear(checkpoint::upstream_key(&what)));
        clear.then(Operation::clear(checkpoint::key(&what))).await?;
        tracing::info!(%what, "deleted the copy of a topic that the source has deleted");
        Ok(())
    }

    /// Copies the source's feeds to the target. A feed is inactive while its keys and its topic are
    /// mirrors.
    async fn copy_feeds(
        &self,
        is_mirrored: impl Fn(&str) -> bool,
        omitted: &mut BTreeMap<String, String>,
    ) -> Result<(), MirrorError> {
        let wanted = self.source.feeds().await?;
        let present = self.target.feeds().await?;
        let is_same = |one: &Feed, other: &Feed| {
            (&one.name, &one.prefix, &one.topic) == (&other.name, &other.prefix, &other.topic)
        };
        for feed in present
            .iter()
            .filter(|it| is_mirrored(&it.topic) || wanted.iter().any(|other| other.name == it.name))
        {
            if !wanted.iter().any(|it| is_same(it, feed)) {
                self.target.delete_feed(&feed.name).await?;
            }
        }
        let can_rest = Feature::JobTransactions.is_enabled_at(self.target.client().agreed_level());
        for feed in wanted.into_iter().filter(|it| !present.iter().any(|other| is_same(it, other)))
        {
            let reason = if !can_rest {
                "a member of the target runs an earlier release"
            } else if feed.copying.is_some() || !is_mirrored(&feed.topic) {
                "it was still starting, or its topic is missing"
            } else {
                let source = self.whole.target.unique_id();
                self.target
                    .change_outbox(&OutboxCommand::AddFeed(AddFeed { source, feed }))
                    .await?;
                continue;
            };
            omitted.insert(format!("feed {}", feed.name), reason.to_owned());
        }
        Ok(())
    }

    async fn store_notes(&mut self, omitted: BTreeMap<String, String>) -> Result<(), MirrorError> {
        let access = self.whole.source.access().with_timeout(OPERATION_TIMEOUT);
        let own = zmesh_node::__private::stored_policy(&access).await?.portable();
        // A source that is a standby itself has not applied the policy of its own source yet.
        let upstream = self
            .source
            .get(checkpoint::CLUSTER)
            .await?
            .and_then(|it| ClusterNotes::of(&it.value).stored_policy());
        let StoredPolicy { mut definition, mut ledger } = upstream.unwrap_or(own);
        definition.join_tokens.clear();
        ledger.cluster_keys.clear();
        let policy = (definition.revision > 0).then_some(definition);
        let replaces = match &self.stored {
            Some(stored) => stored.replaces,
            None => self
                .target
                .get(checkpoint::CLUSTER)
                .await?
                .is_some_and(|it| ClusterNotes::of(&it.value).replaces),
        };
        let notes =
            ClusterNotes { policy, ledger, replaces: replaces || self.whole.replaces, omitted };
        if self.stored.as_ref() != Some(&notes) {
            let is_mirror = Condition::exists(checkpoint::key(&What::Keys(String::new())));
            self.target
                .txn()
                .when(is_mirror)
                .then(Operation::set(checkpoint::CLUSTER, notes.to_bytes()))
                .await?;
            self.stored = Some(notes);
        }
        Ok(())
    }
}
