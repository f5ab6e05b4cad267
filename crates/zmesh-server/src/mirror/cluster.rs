//! Shell: Mirrors and promotes a whole cluster: one mirror of all keys, and one of each topic.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::task::{AbortHandle, JoinSet};
use zmesh_base::feature::Feature;

use super::checkpoint::{self, MirrorCheckpoint};
use super::notes::ClusterNotes;
use super::standby::Standby;
use super::{Mirror, MirrorError, OPERATION_TIMEOUT, Promotion, RETRY_DELAY, What};
use super::{held, is_of_cluster, promote, status, takeover, target};
use crate::kv::table::AddFeed;
use crate::kv::whole::PinnedView;
use crate::kv::{self, Condition, Feed, Kv, Operation, OutboxCommand};
use crate::log::control::MirrorAction;
use crate::log::{self, Log, PAGE_ROWS_MAX};
use crate::node::Node;
use crate::policy_copy;
use zmesh_base::time::Time;

/// How long a topic that cannot be mirrored is left alone.
const RESTART_DELAY: Duration = Duration::from_secs(30);

/// Why a new topic is omitted.
const NOT_YET: &str = "it was not copied yet";

/// Copies the keys, topics, consumer groups, feeds and access policy of one cluster to another.
///
/// # Examples
///
/// ```no_run
/// # async fn example(here: zmesh::Node, there: zmesh::Node) {
/// let error = zmesh::mirror::ClusterMirror::new(&here, &there).run().await;
/// eprintln!("the mirror stopped: {error}");
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct ClusterMirror {
    source: Node,
    target: Node,
    replaces: bool,
}

/// The outcome of [`promote_all`].
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct ClusterPromotion {
    /// The outcome for the keys and for each topic.
    pub mirrors: BTreeMap<What, Promotion>,
    /// What the source had and the target lacks altogether, such as `topic orders`, and why.
    pub omitted: BTreeMap<String, String>,
    /// Whether this call applied the source's access policy.
    pub has_applied_policy: bool,
}

/// The mirrors of the topics, and what is stored about the rest.
struct Supervisor<'a> {
    whole: &'a ClusterMirror,
    source: Kv,
    target: Kv,
    topic_count: Arc<AtomicUsize>,
    tasks: JoinSet<(String, MirrorError)>,
    running: BTreeMap<String, AbortHandle>,
    /// The topics whose mirror has failed: when, and why.
    failed: BTreeMap<String, (Time, String)>,
    is_first_round: bool,
    stored: Option<ClusterNotes>,
}

impl ClusterMirror {
    /// Creates a mirror from the cluster reached through `source` to the one reached through
    /// `target`.
    pub fn new(source: &Node, target: &Node) -> Self {
        Self { source: source.clone(), target: target.clone(), replaces: false }
    }

    /// Does what [`Mirror::replace`] does, for the keys and for each topic that the source has now.
    pub fn replace(self) -> Self {
        Self { replaces: true, ..self }
    }

    /// Copies until the keys meet a permanent error, and returns it. A topic that cannot be copied
    /// is retried, and a promotion names it. A topic that the source deletes is deleted.
    ///
    /// # Cancel safety
    ///
    /// As [`Mirror::run`].
    pub async fn run(&self) -> MirrorError {
        let store = |node| Kv::new(node).with_timeout(OPERATION_TIMEOUT);
        let mut supervisor = Supervisor {
            whole: self,
            source: store(&self.source),
            target: store(&self.target),
            topic_count: Arc::default(),
            tasks: JoinSet::new(),
            running: BTreeMap::new(),
            failed: BTreeMap::new(),
            is_first_round: true,
            stored: None,
        };
        let keys = supervisor.mirror(What::Keys(String::new()));
        tokio::select! {
            biased;
            error = keys.run() => error,
            never = supervisor.run() => match never {},
        }
    }
}

impl Supervisor<'_> {
    fn mirror(&self, what: What) -> Mirror {
        let ClusterMirror { source, target, replaces } = self.whole;
        let mirror = Mirror {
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

    async fn round(&mut self) -> Result<(), MirrorError> {
        // The mirror of the keys makes the checks, and nothing else is touched until it has passed them.
        let keys = self.target.get(checkpoint::key(&What::Keys(String::new()))).await?;
        let position = keys
            .and_then(|it| MirrorCheckpoint::of(&it.value).position?.parse::<kv::Revision>().ok());
        let cluster = self.source.pinned().await?.client().cluster();
        if position.is_none_or(|it| it.cluster != cluster) {
            return Ok(());
        }
        let mirrored = status::entries_of(&self.target, checkpoint::PREFIXES[1]).await?;
        let mirrored = mirrored.iter().filter_map(|it| {
            Some((checkpoint::what_of(&it.key)?, MirrorCheckpoint::of(&it.value)))
        });
        let mut mirrored =
            BTreeMap::from_iter(mirrored.map(|(what, it)| (what.name().to_owned(), it)));
        let topics = list(&Log::new(&self.whole.source).with_timeout(OPERATION_TIMEOUT)).await?;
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
        topics.iter().for_each(|name| self.start(name));
        self.is_first_round = false;
        let missing = topics.iter().filter(|name| !mirrored.contains_key(*name));
        let missing = missing.map(|name| (name, NOT_YET));
        let failed = self.failed.iter().map(|(name, (_, reason))| (name, reason.as_str()));
        let mut omitted = BTreeMap::from_iter(
            missing.chain(failed).map(|(name, why)| (format!("topic {name}"), why.to_owned())),
        );
        self.copy_feeds(|topic| mirrored.contains_key(topic), &mut omitted).await?;
        self.store_notes(omitted).await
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
        let (mirror, owned) = (self.mirror(What::Topic(name.to_owned())), name.to_owned());
        self.running
            .insert(name.to_owned(), self.tasks.spawn(async move { (owned, mirror.run().await) }));
    }

    /// Whether the Raft group that a topic was copied from has deleted it. A log that was lost as a
    /// whole is another one, and the copy may be all that is left.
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
        let (what, topic) = (What::Topic(name.to_owned()), target::topic(&self.whole.target, name));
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

    /// Gives the target the source's feeds. They rest while their keys and topics are mirrors.
    async fn copy_feeds(
        &self,
        is_mirrored: impl Fn(&str) -> bool,
        omitted: &mut BTreeMap<String, String>,
    ) -> Result<(), MirrorError> {
        let (wanted, present) = (self.source.feeds().await?, self.target.feeds().await?);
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
        let own = self.whole.source.access().with_timeout(OPERATION_TIMEOUT).read().await?;
        // A source that is a standby itself has not applied the policy of its own source yet.
        let upstream = self
            .source
            .get(checkpoint::CLUSTER)
            .await?
            .and_then(|it| ClusterNotes::of(&it.value).policy);
        let mut policy = upstream.or_else(|| (own.revision > 0).then_some(own));
        policy.iter_mut().for_each(|policy| policy.join_tokens.clear());
        let notes = ClusterNotes { policy, omitted };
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

impl ClusterPromotion {
    /// Whether the target is one state of the source: see [`Promotion::is_consistent`].
    pub fn is_consistent(&self) -> bool {
        self.omitted.is_empty() && self.mirrors.values().all(Promotion::is_consistent)
    }
}

/// [Promotes](promote) every mirror in a cluster. After a [`ClusterMirror`], it also applies the
/// source's access policy, without its join tokens. The source is not contacted.
///
/// # Errors
///
/// As [`promote`]: calling again completes the promotion.
///
/// # Cancel safety
///
/// Dropping the future is like an error.
pub async fn promote_all(target: &Node) -> Result<ClusterPromotion, MirrorError> {
    let (store, mut promotion) =
        (Kv::new(target).with_timeout(OPERATION_TIMEOUT), ClusterPromotion::default());
    // The keys come first, because they decide what the topics get. A topic may begin meanwhile.
    loop {
        let mut all = BTreeSet::from_iter(
            status::reports(target).await?.into_iter().map(|it| it.status.what),
        );
        all.retain(|what| !promotion.mirrors.contains_key(what));
        let before = promotion.mirrors.len();
        for what in all {
            promotion.mirrors.extend(promote(target, &what).await?.map(|it| (what, it)));
        }
        if promotion.mirrors.len() == before {
            break;
        }
    }
    // What is unmatched or repeated is final only now, and the topics have said it.
    for (_, keys) in promotion.mirrors.iter_mut().filter(|(what, _)| matches!(what, What::Keys(_)))
    {
        (keys.unmatched, keys.ahead) = Default::default();
    }
    requeue_uncopied(&store, &mut promotion.omitted).await?;
    if let Some(notes) = store.get(checkpoint::CLUSTER).await?.map(|it| ClusterNotes::of(&it.value))
    {
        let is_copied = |name: &str| promotion.mirrors.keys().any(|what| what.to_string() == name);
        let omitted =
            notes.omitted.into_iter().filter(|(name, why)| why != NOT_YET || !is_copied(name));
        promotion.omitted.extend(Vec::from_iter(omitted));
        if let Some(policy) = notes.policy {
            let access = target.access().with_timeout(OPERATION_TIMEOUT);
            promotion.has_applied_policy = policy_copy::restore(&access, policy, false).await?;
        }
        // The new policy may forbid this. Repeating the promotion would then apply it again.
        let _denied = store.clear(checkpoint::CLUSTER).await;
    }
    Ok(promotion)
}

/// Hands the held records of the topics that were never copied to the outbox.
async fn requeue_uncopied(
    store: &Kv,
    omitted: &mut BTreeMap<String, String>,
) -> Result<(), MirrorError> {
    let (view, pin) = PinnedView::pinned(store).await?;
    let standby = Standby::read(&view).await?;
    for topic in standby.held_topics(&view).await? {
        let tail = standby.tail(&view, &topic, 0).await?;
        if !tail.placed.is_empty() {
            omitted.insert(format!("topic {topic}"), NOT_YET.to_owned());
        }
        takeover::requeue(store, tail.waiting).await?;
    }
    pin.release().await;
    Ok(super::revisions::clear_range(store, &kv::KeyRange::prefix(held::PREFIX)).await?)
}

/// The topics of a cluster that are mirrored with it.
async fn list(log: &Log) -> Result<BTreeSet<String>, log::Error> {
    let (mut all, mut after) = (BTreeSet::new(), String::new());
    loop {
        let page = log.topics("", &after, PAGE_ROWS_MAX).await?;
        let Some((last, _)) = page.last() else { return Ok(all) };
        after.clone_from(last);
        all.extend(page.into_iter().map(|(name, _)| name).filter(|name| is_of_cluster(name)));
    }
}
