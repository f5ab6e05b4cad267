//! Shell: All streams that a client may know of. Together they are its account.

use std::sync::Arc;

use zmesh_base::erased;
use zmesh_base::feature::Feature;

use super::backend::{StreamLog, StreamTopic};
use super::catalog::StreamCatalog;
use super::error::ApiResult;
use super::stream_config::{StreamConfig, StreamStorage};
use crate::access::Rights;
use crate::log::subjects::SubjectStatus;
use crate::log::table::ListSubjects;
use crate::log::{self, NamePrefix, ValidName, request};
use crate::port::credentials::is_visible;

/// Reads the states of the streams, one Raft group after another.
pub(super) struct StreamPages<'a> {
    catalog: &'a Arc<StreamCatalog>,
    log: &'a StreamLog,
    rights: &'a Rights,
    raft_group: usize,
    after: NamePrefix,
}

type StreamPage = Vec<(StreamTopic, SubjectStatus)>;

/// The sums over streams.
#[derive(Debug, Default)]
pub(super) struct AccountUsage {
    pub(super) streams: u64,
    pub(super) consumers: u64,
    pub(super) messages: u64,
    /// The bytes of the streams that have asked for each kind of storage.
    pub(super) memory: u64,
    pub(super) storage: u64,
}

impl<'a> StreamPages<'a> {
    /// `log` acts on behalf of the client that has these `rights`.
    pub(super) fn new(
        catalog: &'a Arc<StreamCatalog>,
        log: &'a StreamLog,
        rights: &'a Rights,
    ) -> Self {
        Self { catalog, log, rights, raft_group: 0, after: NamePrefix::EMPTY }
    }

    #[erased]
    pub(super) async fn next(&mut self) -> ApiResult<Option<StreamPage>> {
        let Some(client) = self.log.clients.get(self.raft_group) else { return Ok(None) };
        if !Feature::JobQueues.is_enabled_at(client.agreed_level()) {
            self.raft_group += 1;
            return self.read_each(self.raft_group - 1).await.map(Some);
        }
        let rows = request::query(client, ListSubjects { after: self.after.clone() }).await?;
        let last = rows.last().map(|(name, _)| name.clone());
        self.raft_group += usize::from(last.is_none());
        self.after = last.unwrap_or_default().try_into().map_err(log::Error::from)?;
        let page = rows.into_iter().filter_map(|(name, status)| {
            Some((self.log.topic(ValidName::try_from(name).ok()?), status))
        });
        Ok(Some(page.collect()))
    }

    /// Below feature level 7, each stream needs a query.
    async fn read_each(&self, raft_group: usize) -> ApiResult<StreamPage> {
        self.catalog.refresh(raft_group).await?;
        let mut page = Vec::new();
        for stream in
            self.catalog.select(|it| is_visible(self.rights, &String::from_utf8_lossy(&it.topic)))
        {
            let topic = self.log.topic(stream.topic.clone());
            if topic.raft_group == raft_group
                && let Some(status) = topic.existing().await?
            {
                page.push((topic, status));
            }
        }
        Ok(page)
    }
}

impl AccountUsage {
    pub(super) fn add(&mut self, topic: &StreamTopic, status: &SubjectStatus) {
        self.streams += 1;
        self.consumers += status.groups;
        self.messages += status.records;
        match StreamConfig::of(&topic.name, &status.options).storage {
            StreamStorage::File => self.storage += status.bytes,
            StreamStorage::Memory => self.memory += status.bytes,
        }
    }
}
