//! Shell: The port's copy of the definitions of all streams, which finds the stream of a subject.
//!
//! A long poll on each Raft group reports changes. It may come from a replica that lags, so it only
//! prompts a refresh. Refreshes are linearizable and take turns, so the copy never goes back.
//! Nothing is sent to a Raft group without a leader.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use zmesh_base::erased;
use zmesh_base::future::boxed;
use zmesh_node::__private::has_leader;

use super::backend::{self, POLL_TIMEOUT, RecordReader, StreamLog, StreamTopic};
use super::error::{ApiError, ApiResult};
use super::names;
use super::stream_config::StreamConfig;
use crate::log::subjects::filter::matches;
use crate::log::subjects::{CatalogEntry, PushedGroup};
use crate::log::table::{GetCatalogEntry, ListCatalog};
use crate::log::{self, Log, NAME_BYTES_MAX, NamePrefix, ValidName, log_clients, request};
use crate::nats::inboxes::is_inbox;
use crate::nats::router::Router;
use crate::nats::trie::Trie;
use crate::replica::Client;

/// The range of the pause before a Raft group is tried again.
const RETRY_MIN: Duration = Duration::from_millis(10);
const RETRY_MAX: Duration = Duration::from_millis(250);
/// How long a message that may not be meant for a stream waits for a refresh.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(500);
/// The pause after a refusal, which is likely to last.
const REFUSAL_PAUSE: Duration = Duration::from_secs(5);

pub(super) struct StreamCatalog {
    log: Log,
    /// Set once the mesh is known to have a log.
    found: OnceLock<StreamLog>,
    parts: Vec<CatalogPart>,
    has_streams: AtomicBool,
    /// Whether a refresh has failed or was late, and none has succeeded since.
    is_cut_off: AtomicBool,
    index: Mutex<StreamIndex>,
    changes: watch::Sender<()>,
}

/// The progress of the refreshes of one Raft group.
#[derive(Default)]
struct CatalogPart {
    started: AtomicU64,
    /// The number of the latest refresh that has succeeded.
    completed: AtomicU64,
    /// The version that it has found. A refresh holds the lock.
    version: tokio::sync::Mutex<Option<u64>>,
}

#[derive(Default)]
struct StreamIndex {
    by_topic: BTreeMap<Bytes, u64>,
    by_subject: Trie<u64>,
    streams: BTreeMap<u64, Arc<KnownStream>>,
    last_key: u64,
    /// The matches of the current subject. The buffer is reused.
    found: Vec<u64>,
}

/// A stream as of one version.
pub(in crate::nats) struct KnownStream {
    pub(in crate::nats) topic: ValidName,
    pub(super) id: u64,
    pub(super) version: u64,
    pub(super) config: StreamConfig,
    pub(super) pushed: Vec<PushedGroup>,
    pub(super) has_work: bool,
    revisions: Vec<(u64, u64)>,
    default_subject: Bytes,
    raft_group: usize,
}

impl StreamCatalog {
    pub(super) fn new(log: Log) -> Self {
        let parts = (0..log::GROUPS_MAX).map(|_| CatalogPart::default()).collect();
        let (found, has_streams, is_cut_off, index) = Default::default();
        Self { log, found, parts, has_streams, is_cut_off, index, changes: watch::Sender::new(()) }
    }

    /// Returns the log with the node's own rights, if the mesh is known to have one.
    pub(super) fn log(&self) -> Option<&StreamLog> {
        self.found.get()
    }

    /// Waits some seconds for a replica of the log.
    pub(super) async fn find_log(&self) -> Option<&StreamLog> {
        let clients = log_clients(&self.log).await.ok()?.into();
        Some(self.found.get_or_init(|| StreamLog { log: self.log.clone(), clients }))
    }

    /// Whether every Raft group has been read.
    pub(super) fn is_loaded(&self) -> bool {
        self.parts[..self.clients().len()].iter().all(|it| it.completed.load(Ordering::Relaxed) > 0)
    }

    #[inline]
    pub(super) fn has_streams(&self) -> bool {
        self.has_streams.load(Ordering::Relaxed)
    }

    /// Returns the stream that captures a valid subject. As in rules, no wildcard matches `_INBOX`.
    pub(super) fn capturing(&self, subject: &[u8]) -> Option<Arc<KnownStream>> {
        let StreamIndex { by_subject, streams, found, .. } = &mut *self.index.lock();
        found.clear();
        by_subject.matching(subject, found);
        let stream = streams.get(found.iter().max()?)?;
        let is_meant =
            !is_inbox(subject) || stream.patterns().any(|it| is_inbox(it) && matches(it, subject));
        is_meant.then(|| Arc::clone(stream))
    }

    pub(super) fn get(&self, topic: &[u8]) -> Option<Arc<KnownStream>> {
        let index = self.index.lock();
        index.streams.get(index.by_topic.get(topic)?).cloned()
    }

    /// Returns some streams, in the order of their topics.
    pub(super) fn select(&self, is_wanted: impl Fn(&KnownStream) -> bool) -> Vec<Arc<KnownStream>> {
        let index = self.index.lock();
        index
            .by_topic
            .values()
            .map(|key| &index.streams[key])
            .filter(|it| is_wanted(it))
            .cloned()
            .collect()
    }

    pub(super) fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// Returns a stream as it is now.
    pub(super) async fn current(&self, topic: &StreamTopic) -> ApiResult<Arc<KnownStream>> {
        self.refresh(topic.raft_group).await?;
        self.get(&topic.name).ok_or(ApiError::NO_STREAM)
    }

    /// Learns all changes that were complete before the call. Concurrent calls share the work.
    #[erased]
    pub(super) async fn refresh(&self, raft_group: usize) -> ApiResult<()> {
        let part = &self.parts[raft_group];
        let client = &self.clients()[raft_group];
        let earlier = part.started.load(Ordering::Relaxed);
        let mut version = part.version.lock().await;
        if part.completed.load(Ordering::Relaxed) <= earlier {
            let number = part.started.fetch_add(1, Ordering::Relaxed) + 1;
            let current = request::query(client, version_query(None)).await?.version;
            if *version != Some(current) {
                self.load(raft_group).await?;
                *version = Some(current);
            }
            part.completed.store(number, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Refreshes the Raft groups whose client `is_wanted`.
    pub(super) async fn refresh_where(
        self: &Arc<Self>,
        is_wanted: fn(&Client) -> bool,
    ) -> ApiResult<()> {
        let mut refreshes = JoinSet::new();
        for (raft_group, _) in self.clients().iter().enumerate().filter(|(_, it)| is_wanted(it)) {
            let catalog = Arc::clone(self);
            refreshes.spawn(async move { catalog.refresh(raft_group).await });
        }
        let mut result = Ok(());
        while let Some(Ok(refreshed)) = refreshes.join_next().await {
            result = result.and(refreshed);
        }
        result
    }

    /// Refreshes the available Raft groups. A log that has fallen silent delays only the first call.
    pub(super) async fn try_refresh(self: &Arc<Self>) {
        if self.is_cut_off.load(Ordering::Relaxed) {
            return;
        }
        let refreshed = timeout(REFRESH_TIMEOUT, self.refresh_where(has_leader)).await;
        if !matches!(refreshed, Ok(Ok(()))) && !self.is_cut_off.swap(true, Ordering::Relaxed) {
            let catalog = Arc::clone(self);
            tokio::spawn(boxed(async move {
                while let Err(error) = catalog.refresh_where(has_leader).await {
                    sleep(if error.is_temporary() { RETRY_MAX } else { REFUSAL_PAUSE }).await;
                }
                catalog.is_cut_off.store(false, Ordering::Relaxed);
            }));
        }
    }

    /// Waits until the mesh has a log, and starts to follow its Raft groups.
    pub(super) async fn start(self: &Arc<Self>) -> &StreamLog {
        loop {
            if let Some(log) = self.find_log().await {
                for raft_group in 0..log.clients.len() {
                    tokio::spawn(boxed(Arc::clone(self).follow(raft_group)));
                }
                return log;
            }
            sleep(RETRY_MAX).await;
        }
    }

    async fn follow(self: Arc<Self>, raft_group: usize) {
        let client = self.clients()[raft_group].clone().with_timeout(POLL_TIMEOUT);
        let mut known = None;
        let mut pause = RETRY_MIN;
        loop {
            if has_leader(&client) {
                match self.next_version(&client, raft_group, known).await {
                    Ok(version) => {
                        known = Some(version);
                        pause = RETRY_MIN;
                        continue;
                    }
                    Err(error) if error.is_temporary() => {}
                    Err(error) => {
                        tracing::debug!(?error, "NATS: cannot list the streams");
                        pause = REFUSAL_PAUSE;
                    }
                }
            }
            sleep(pause).await;
            pause = RETRY_MAX.min(pause * 2);
        }
    }

    async fn next_version(
        &self,
        client: &Client,
        raft_group: usize,
        known: Option<u64>,
    ) -> ApiResult<u64> {
        let version = backend::wait(client, version_query(known)).await?.version;
        if *self.parts[raft_group].version.lock().await != Some(version) {
            self.refresh(raft_group).await?;
        }
        Ok(version)
    }

    async fn load(&self, raft_group: usize) -> ApiResult<()> {
        let client = &self.clients()[raft_group];
        let listed = list(client).await?;
        for gone in
            self.select(|it| it.raft_group == raft_group && !listed.contains_key(&*it.topic))
        {
            self.replace(&gone.topic, None);
        }
        for (name, version) in listed {
            if self.get(&name).is_some_and(|it| it.version == version) {
                continue;
            }
            // The copy does not keep the whole page in memory.
            let topic =
                ValidName::try_from(Bytes::copy_from_slice(&name)).map_err(log::Error::from)?;
            let entry = request::query(client, GetCatalogEntry { topic: topic.clone() }).await;
            match entry.map_err(ApiError::from) {
                Ok(entry) => self.replace(&name, Some(KnownStream::new(topic, raft_group, entry))),
                Err(ApiError { code: 403 | 404, .. }) => self.replace(&name, None),
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    fn replace(&self, topic: &[u8], stream: Option<KnownStream>) {
        let StreamIndex { by_topic, by_subject, streams, last_key, .. } = &mut *self.index.lock();
        if let Some((key, old)) = by_topic.remove(topic).and_then(|it| streams.remove_entry(&it)) {
            old.patterns().for_each(|it| by_subject.remove(it, key));
        }
        if let Some(stream) = stream {
            *last_key += 1;
            stream.patterns().for_each(|it| by_subject.insert(it, *last_key));
            by_topic.insert((*stream.topic).clone(), *last_key);
            streams.insert(*last_key, Arc::new(stream));
        }
        self.has_streams.store(!streams.is_empty(), Ordering::Relaxed);
        self.changes.send_replace(());
    }

    pub(super) fn clients(&self) -> &[Client] {
        self.log().map_or(&[], |it| &it.clients)
    }
}

impl KnownStream {
    fn new(topic: ValidName, raft_group: usize, entry: CatalogEntry) -> Self {
        let CatalogEntry { id, version, options, pushed, revisions, has_work } = entry;
        let config = StreamConfig::of(&topic, &options);
        let default_subject = if options.default_subject.is_empty() {
            (*topic).clone()
        } else {
            options.default_subject
        };
        Self {
            topic,
            id,
            version,
            config,
            pushed,
            has_work,
            revisions,
            default_subject,
            raft_group,
        }
    }

    /// How often the consumer group with this id was defined, if it exists.
    pub(super) fn revision_of(&self, id: u64) -> Option<u64> {
        let at = self.revisions.binary_search_by_key(&id, |(id, _)| *id).ok()?;
        Some(self.revisions[at].1)
    }

    pub(super) fn reader<'a>(&'a self, router: &'a Router) -> RecordReader<'a> {
        RecordReader { router, default_subject: &self.default_subject }
    }

    fn patterns(&self) -> impl Iterator<Item = &[u8]> {
        self.config.subjects.iter().map(String::as_bytes).filter(|it| names::is_filter(it))
    }
}

/// Asks for the page after the last possible name, which has only the version.
fn version_query(known: Option<u64>) -> ListCatalog {
    let after = Bytes::from_static(&[b'z'; NAME_BYTES_MAX]).try_into();
    ListCatalog { after: after.expect("the name is valid"), known }
}

/// Returns the version of each topic.
async fn list(client: &Client) -> Result<BTreeMap<Bytes, u64>, log::Error> {
    let mut listed = BTreeMap::<Bytes, u64>::new();
    loop {
        let after = NamePrefix::try_from(listed.keys().next_back().cloned().unwrap_or_default())?;
        let page = request::query(client, ListCatalog { after, known: None }).await?;
        let is_last = !page.more || page.topics.is_empty();
        listed.extend(page.topics);
        if is_last {
            return Ok(listed);
        }
    }
}
