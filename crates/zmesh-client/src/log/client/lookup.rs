//! Shell: Topic lookup: resolves a name to a cluster and a topic incarnation.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::OnceCell;
use zmesh_base::error::ErrorCode;
use zmesh_base::{Clock, NodeId, Time, erased, internals};
use zmesh_commands::log::ancestry::TopicAncestor;
use zmesh_commands::log::command::with_topic_id;
use zmesh_commands::log::table::{FindOffset, GetTopic, ListAncestors, LogCommand, ReadRecords};
use zmesh_commands::log::{Batch, InvalidCommand, Page, Read, Refusal, TopicView, WithHeaders};
use zmesh_protocol::codec::Row;
use zmesh_protocol::headers::Headers;
use zmesh_protocol::replica::ack::Applied;

use super::read::ReadLimits;
use super::topic::{Records, Stored, Topic};
use crate::log::bookmark::{Bookmark, TopicOrigin};
use crate::log::error::Error;
use crate::log::request;
use crate::replica::Client;

#[internals]
impl Topic {
    /// Returns the client for the topic's Raft group. Time spent resolving the Raft group is
    /// deducted from the timeout.
    #[internal]
    pub(crate) async fn client(&self) -> Result<Cow<'_, Client>, Error> {
        if let Some(client) = self.client.get() {
            return Ok(Cow::Borrowed(client));
        }
        let clock = Clock::start();
        let client = self.client.get_or_try_init(|| self.log.client_of(self.name())).await?;
        let waited = clock.now().since_start();
        Ok(Cow::Owned(client.clone().with_timeout(self.log.timeout.saturating_sub(waited))))
    }

    /// Returns a client pinned to the cluster of the incarnation `of`, or to the current cluster if
    /// `of` is `None`. The client's timeout is the time remaining for an operation that started at
    /// `began`.
    pub(super) async fn client_of(
        &self,
        of: Option<TopicOrigin>,
        began: Time,
    ) -> Result<Client, Error> {
        let client = self.client().await?;
        let client = match of {
            Some(origin) => client.of_cluster(origin.cluster),
            None => client.pinned().await?,
        };
        let waited = self.clock().now().saturating_since(began);
        Ok(client.with_timeout(self.log.timeout.saturating_sub(waited)))
    }

    /// Returns a handle that shares the timeout of an operation that started at `began`.
    #[erased]
    pub(super) async fn with_time_left(&self, began: Time) -> Result<Self, Error> {
        let client = self.client().await?.into_owned();
        let mut rest = self.clone();
        rest.log.timeout =
            self.log.timeout.saturating_sub(self.clock().now().saturating_since(began));
        rest.client = Arc::new(OnceCell::from(client.with_timeout(rest.log.timeout)));
        Ok(rest)
    }

    /// Returns a handle pinned to the current cluster.
    pub(in crate::log) async fn pinned(&self) -> Result<Self, Error> {
        self.pinned_to(None).await
    }

    /// Returns a handle pinned to the cluster of the incarnation `of`, or to the current cluster if
    /// `of` is `None`.
    pub(super) async fn pinned_to(&self, of: Option<TopicOrigin>) -> Result<Self, Error> {
        let client = self.client_of(of, self.clock().now()).await?.with_timeout(self.log.timeout);
        let mut pinned = self.clone();
        pinned.client = Arc::new(OnceCell::from(client));
        Ok(pinned)
    }

    /// Like [`view`](Self::view), but does not bind the handle to the topic. Shares the timeout of
    /// an operation that started at `began`.
    #[erased]
    pub(super) async fn lookup(&self, began: Time) -> Result<(TopicOrigin, TopicView), Error> {
        self.lookup_with(&self.client_of(None, began).await?).await
    }

    #[erased]
    async fn lookup_with(&self, client: &Client) -> Result<(TopicOrigin, TopicView), Error> {
        let view = request::query(client, GetTopic { topic: self.valid_name()? }).await?;
        Ok((origin(client, view.id), view))
    }

    /// Answers the `error` that the incarnation of a bookmark is gone with the current incarnation, if
    /// that was restored from it, and has all records before the bookmark.
    #[erased]
    pub(super) async fn successor(
        &self,
        bookmark: Bookmark,
        error: Error,
    ) -> Result<TopicOrigin, Error> {
        let is_gone = [ErrorCode::OtherCluster, ErrorCode::TopicRemade].contains(&error.code());
        if !is_gone {
            return Err(error);
        }
        let topic = self.log.topic(self.name());
        let Ok((origin, view)) = topic.lookup(self.clock().now()).await else { return Err(error) };
        let query = ListAncestors { topic: self.valid_name()?, id: origin.id };
        let ancestors =
            request::query(&topic.client_of(Some(origin), self.clock().now()).await?, query)
                .await?;
        let Bookmark { origin: TopicOrigin { cluster, id }, offset } = bookmark;
        let is_shared =
            |it: &TopicAncestor| (it.cluster, it.id) == (cluster, id) && offset <= it.end;
        if ancestors.iter().any(is_shared) && offset <= view.next { Ok(origin) } else { Err(error) }
    }

    /// Fails if the topic was deleted or recreated.
    #[erased]
    pub(super) async fn check(&self, origin: TopicOrigin, began: Time) -> Result<(), Error> {
        let (is, _) = self.lookup_with(&self.client_of(Some(origin), began).await?).await?;
        if is.id == origin.id {
            Ok(())
        } else {
            Err(Refusal::TopicRemade { was: origin.id, is: is.id }.into())
        }
    }

    /// Reads records from the incarnation `of`, or from the current incarnation if `of` is `None`.
    /// Also returns the incarnation that was read.
    pub(in crate::log) async fn read_of(
        &self,
        of: Option<TopicOrigin>,
        from: u64,
        limits: ReadLimits,
    ) -> Result<(TopicOrigin, Records, Vec<Headers>), Error> {
        self.read_up_to(of, from, limits, limits.records.max(1) as usize).await
    }

    /// Like [`read_of`](Self::read_of), but keeps `count` records of a page whose last batch exceeds
    /// the limits.
    #[erased]
    pub(super) async fn read_up_to(
        &self,
        of: Option<TopicOrigin>,
        from: u64,
        limits: ReadLimits,
        count: usize,
    ) -> Result<(TopicOrigin, Records, Vec<Headers>), Error> {
        let (origin, page) = match self.unread_page(of, from, count).await? {
            Some(found) => found,
            None => {
                let (origin, page) = self.page_of(of, from, limits).await?;
                self.log.unread.keep(
                    self.name_bytes(),
                    origin,
                    &page,
                    from..from.saturating_add(count as u64),
                );
                (origin, page)
            }
        };
        let Page { first, next: end, gaps, .. } = page;
        let (records, headers) = stored(&page, from, count)?.into_iter().unzip();
        Ok((origin, Records { first, end, gaps, records }, headers))
    }

    /// Makes a page from a batch that an earlier read has received. A read beyond the end of the topic has no records,
    /// and shows whether the caller may still read them, and whether they still exist.
    async fn unread_page(
        &self,
        of: Option<TopicOrigin>,
        from: u64,
        count: usize,
    ) -> Result<Option<(TopicOrigin, Page)>, Error> {
        let Some(batch) = self.log.unread.find(self.name(), from, count) else { return Ok(None) };
        let (origin, empty) = self.page_of(of, u64::MAX, ReadLimits::PAGE).await?;
        let page = batch.fill(origin, empty, from, count);
        if page.is_none() {
            self.log.unread.forget(self.name());
        }
        Ok(page.map(|page| (origin, page)))
    }

    /// Reads a page that reflects the command at log index `index`, which `replica` has answered.
    /// That replica needs no majority for it. If it cannot serve the page, this is an ordinary read.
    pub(super) async fn page_after(
        &self,
        replica: &NodeId,
        index: u64,
        from: u64,
        limits: ReadLimits,
    ) -> Result<(TopicOrigin, Page), Error> {
        let client = self.client_of(None, self.clock().now()).await?;
        let answer =
            client.query_unless_suspect(replica, self.read_query(None, from, limits)).await;
        if let Ok((node, applied)) = answer
            && applied.index >= index
            && let Ok(page) = page((node, applied))
        {
            return Ok((origin(&client, page.id), page));
        }
        self.page_of(None, from, limits).await
    }

    #[erased]
    async fn page_of(
        &self,
        of: Option<TopicOrigin>,
        from: u64,
        limits: ReadLimits,
    ) -> Result<(TopicOrigin, Page), Error> {
        let began = self.clock().now();
        let client = self.client_of(of, began).await?;
        let query = self.read_query(of, from, limits);
        let page = match (current_page(&client, query, from).await, of) {
            (Err(Error::Refused(Refusal::TopicUnknown)), Some(origin)) => {
                self.check(origin, began).await?;
                return Err(Refusal::TopicUnknown.into());
            }
            (page, _) => page?,
        };
        Ok((origin(&client, page.id), page))
    }

    pub(super) async fn find(
        &self,
        of: Option<TopicOrigin>,
        timestamp: u64,
        began: Time,
    ) -> Result<u64, Error> {
        let find = FindOffset { topic: self.valid_name()?, timestamp };
        request::query(&self.client_of(of, began).await?, find).await
    }

    /// Submits a command to the incarnation `of`, or to the current incarnation if `of` is `None`.
    pub(super) async fn command<R>(
        &self,
        of: Option<TopicOrigin>,
        row: R,
    ) -> Result<R::Response, Error>
    where
        R: Row<Table = LogCommand, Error = InvalidCommand>,
    {
        request::decode(self.propose(of, row.request()?).await?, R::response)
    }

    /// Like [`command`](Self::command), without encoding and decoding.
    #[erased]
    pub(super) async fn propose(
        &self,
        of: Option<TopicOrigin>,
        command: Bytes,
    ) -> Result<(NodeId, Applied), Error> {
        let Some(origin) = of else { return Ok(self.client().await?.command(command).await?) };
        let client = self.client_of(of, self.clock().now()).await?;
        Ok(client.command(with_topic_id(command, origin.id)).await?)
    }

    /// Encodes a read that also returns the headers of the records.
    pub(super) fn read_query(
        &self,
        of: Option<TopicOrigin>,
        from: u64,
        limits: ReadLimits,
    ) -> Bytes {
        let ReadLimits { bytes: bytes_max, records: records_max } = limits;
        let id = of.map_or(0, |origin| origin.id);
        let read = Read { topic: self.name_bytes(), id, from, bytes_max, records_max };
        // An invalid name yields an empty query, which every replica rejects.
        ReadRecords { read, headers: Some(()) }.request().unwrap_or_default()
    }
}

/// Reads the page at offset `from`, from another replica if the chosen one lacks it.
#[erased]
async fn current_page(client: &Client, read: Bytes, from: u64) -> Result<Page, Error> {
    match page(client.query(read.clone()).await?) {
        Err(behind @ Error::Refused(Refusal::Behind { .. })) => {
            let is_current = |page: Page| (page.next > from).then_some(page);
            read_elsewhere(client, &read, is_current).await.ok_or(behind)
        }
        page => page,
    }
}

/// The incarnation with this id in the cluster that `client` is pinned to.
pub(super) fn origin(client: &Client, id: u64) -> TopicOrigin {
    TopicOrigin { cluster: client.cluster().unwrap_or_default(), id }
}

/// Tries the read on each replica in turn, until `accept` returns a value for a page. This is the
/// fallback when the chosen replica lacks the records, for example because it started from a
/// snapshot. Committed records are identical on all replicas.
pub(super) async fn read_elsewhere<T>(
    client: &Client,
    read: &Bytes,
    accept: impl Fn(Page) -> Option<T>,
) -> Option<T> {
    for replica in client.replicas() {
        let Ok(answer) = client.query_unless_suspect(&replica, read.clone()).await else {
            continue;
        };
        if let Some(accepted) = page(answer).ok().and_then(&accept) {
            return Some(accepted);
        }
    }
    None
}

/// Decodes a replica's response as a page.
pub(super) fn page(answer: (NodeId, Applied)) -> Result<Page, Error> {
    request::decode(answer, ReadRecords::response)
}

/// Decodes the records of a page and their headers, at most `count` from offset `from`. A page has
/// whole batches, which may be far larger.
pub(super) fn stored(
    page: &Page,
    from: u64,
    count: usize,
) -> Result<Vec<(Stored, Headers)>, Error> {
    let mut all = Vec::new();
    for batch in &page.batches {
        let Some(batch) = batch.part(from, count - all.len())? else { continue };
        let Batch { base, timestamp, .. } = batch;
        let wanted = (base..).zip(batch.decode_with_headers()?);
        all.extend(wanted.map(|(offset, WithHeaders { record, headers })| {
            (Stored { offset, timestamp, record }, headers)
        }));
    }
    Ok(all)
}
