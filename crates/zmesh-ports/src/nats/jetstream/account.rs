//! Shell: All streams that a client may know of. Together they are its account.

use zmesh_base::erased;

use super::backend::{StreamLog, StreamTopic};
use super::error::ApiResult;
use super::stream_config::{StreamConfig, StreamStorage};
use crate::log::subjects::SubjectStatus;
use crate::log::table::ListSubjects;
use crate::log::{self, NamePrefix, ValidName, request};

/// Reads the states of the streams, one Raft group after another.
pub(super) struct StreamPages<'a> {
    log: &'a StreamLog,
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
    /// `log` acts on behalf of the client, so it lists only the streams that the client may see.
    pub(super) fn new(log: &'a StreamLog) -> Self {
        Self { log, raft_group: 0, after: NamePrefix::EMPTY }
    }

    #[erased]
    pub(super) async fn next(&mut self) -> ApiResult<Option<StreamPage>> {
        let Some(client) = self.log.clients.get(self.raft_group) else { return Ok(None) };
        let rows = request::query(client, ListSubjects { after: self.after.clone() }).await?;
        let last = rows.last().map(|(name, _)| name.clone());
        self.raft_group += usize::from(last.is_none());
        self.after = last.unwrap_or_default().try_into().map_err(log::Error::from)?;
        let page = rows.into_iter().filter_map(|(name, status)| {
            Some((self.log.topic(ValidName::try_from(name).ok()?), status))
        });
        Ok(Some(page.collect()))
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
