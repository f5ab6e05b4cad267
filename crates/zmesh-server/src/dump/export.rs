//! Shell: Exports everything that a cluster stores to a dump.
//!
//! All keys are read at one revision, however long the export takes. Each topic is written from its
//! oldest record to the end offset that it has when its export starts.

use std::io::{self, Write};
use std::time::Duration;

use super::{Counts, Header, Item, VERSION, Writer};
use crate::kv::mirror::is_note;
use crate::kv::{self, KeyRange, Kv, Page, Pages};
use crate::log::{self, Log, PAGE_ROWS_MAX, ReadLimits, Record, Refusal, Stored, Topic, TopicView};
use crate::node::Node;
use crate::service::Service;

/// The timeout for one operation.
const OPERATION_MAX: Duration = Duration::from_secs(30);

/// A progress callback for exports and imports. It receives the current step, the amount done and
/// the total.
pub type Progress<'a> = &'a mut (dyn FnMut(&str, u64, u64) + Send);

/// Exports a cluster's data to a dump.
///
/// # Examples
///
/// ```
/// # async fn example(node: zmesh::Node) -> Result<(), Box<dyn std::error::Error>> {
/// use zmesh::dump::Export;
///
/// let mut text = Vec::new();
/// let counts = Export::new(&node, "zmesh").write(&mut text, &mut |_, _, _| {}).await?;
/// println!("{} keys in {} bytes", counts.keys, text.len());
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Export {
    kv: Kv,
    log: Option<Log>,
    cluster: String,
    range: KeyRange,
    revision: u64,
}

/// An error exporting a dump. The partial output is not a valid dump.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ExportError {
    /// Reading keys from the store failed.
    #[error(transparent)]
    Kv(#[from] kv::Error),
    /// Reading records from the log failed.
    #[error(transparent)]
    Log(#[from] log::Error),
    /// Writing the output failed.
    #[error("cannot write the dump: {0}")]
    Output(#[from] io::Error),
    /// A topic was deleted and recreated while its records were being read.
    #[error("topic {topic} was deleted and recreated during the export")]
    TopicRemade {
        /// Its name.
        topic: String,
    },
}

impl Export {
    /// Creates an export of everything in the cluster called `cluster`, reached through `node`.
    pub fn new(node: &Node, cluster: impl Into<String>) -> Self {
        let (kv, log) = (Kv::new(node).with_timeout(OPERATION_MAX), Log::new(node));
        let (cluster, range) = (cluster.into(), KeyRange::all());
        Self { kv, log: Some(log.with_timeout(OPERATION_MAX)), cluster, range, revision: 0 }
    }

    /// Omits the topics.
    pub fn keys_only(self) -> Self {
        Self { log: None, ..self }
    }

    /// Exports only the keys in `range`, and no topics.
    pub fn range(self, range: KeyRange) -> Self {
        Self { range, ..self.keys_only() }
    }

    /// Exports the keys as of `revision`, and no topics, because the log has no revisions.
    pub fn at(self, revision: u64) -> Self {
        Self { revision, ..self.keys_only() }
    }

    /// Writes the dump and returns its counts.
    ///
    /// # Errors
    ///
    /// Returns an [`ExportError`], with [`Failure::Compacted`](kv::Failure::Compacted) if the
    /// revision was compacted before or during the export. The partial output has no last line, so
    /// it is not a valid dump.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future leaves the same partial output as an error.
    pub async fn write<W: Write>(
        &self,
        out: W,
        progress: Progress<'_>,
    ) -> Result<Counts, ExportError> {
        let total = self.kv.state().await?.keys;
        let mut pages = self.kv.list(self.range.clone()).at(self.revision).pages();
        let mut page = pages.next().await?;
        let revision = page.as_ref().map_or(0, |page| page.revision);
        let header = Header { version: VERSION, cluster: self.cluster.clone(), revision };
        let mut writer = Writer::new(out, &header)?;
        // One pass exports the topics of all Raft groups, so list the log service only once.
        for service in Service::all(1) {
            match (service, &self.log) {
                (Service::Store, _) => {
                    keys(page.take(), &mut pages, total, &mut writer, progress).await?
                }
                (Service::Log(_), Some(log)) => topics(log, &mut writer, progress).await?,
                (Service::Log(_), None) => {}
            }
        }
        Ok(writer.end()?.1)
    }
}

/// Writes the keys of `page` and of all following pages.
async fn keys<W: Write>(
    mut page: Option<Page>,
    pages: &mut Pages,
    total: u64,
    writer: &mut Writer<W>,
    progress: Progress<'_>,
) -> Result<(), ExportError> {
    while let Some(entries) = page.take().map(|page| page.entries) {
        for entry in entries {
            if entry.lease.is_some() {
                // Leases are not restored, so the key would never expire.
                writer.leave_out();
                continue;
            }
            // Restored data is not a mirror, so omit the mirror metadata.
            if !is_note(&entry.key) {
                writer.write(&Item::Key { key: entry.key, value: entry.value })?;
            }
        }
        let done = writer.counts().keys;
        progress("keys", done, total.max(done));
        page = pages.next().await?;
    }
    Ok(())
}

async fn topics<W: Write>(
    log: &Log,
    writer: &mut Writer<W>,
    progress: Progress<'_>,
) -> Result<(), ExportError> {
    let mut after = String::new();
    loop {
        let topics = log.topics("", &after, PAGE_ROWS_MAX).await?;
        let Some((last, _)) = topics.last() else { return Ok(()) };
        after.clone_from(last);
        for (name, view) in topics {
            writer.write(&Item::Topic { name: name.clone(), options: view.options })?;
            records(&log.topic(name), &view, writer, progress).await?;
        }
    }
}

/// Writes the records that the topic had when the view `seen` was taken.
async fn records<W: Write>(
    topic: &Topic,
    seen: &TopicView,
    writer: &mut Writer<W>,
    progress: Progress<'_>,
) -> Result<(), ExportError> {
    let what = format!("records of {}", topic.name());
    let mut offset = seen.first;
    while offset < seen.next {
        progress(&what, offset - seen.first, seen.next - seen.first);
        let (read, headers) = match topic.read_with_headers(offset, ReadLimits::default()).await {
            // Skip records that retention has removed in the meantime.
            Err(log::Error::Refused(Refusal::OffsetTooOld { first })) => {
                offset = first;
                continue;
            }
            Err(log::Error::Refused(Refusal::TopicUnknown)) => return Ok(()),
            read => read?,
        };
        let read = read.records;
        let Some(last) = read.last() else { break };
        offset = last.offset + 1;
        let read = read.into_iter().take_while(|it| it.offset < seen.next);
        for (Stored { record, .. }, headers) in read.zip(&headers) {
            let Record { key, value } = record;
            writer.write_with(&Item::Record { key, value }, headers)?;
        }
    }
    match topic.view().await {
        // The topic was recreated, so the dump may contain records of both incarnations.
        Ok(view) if view.id != seen.id => {
            Err(ExportError::TopicRemade { topic: topic.name().to_owned() })
        }
        // If the topic was deleted, the dump keeps the records read until then.
        Ok(_) | Err(log::Error::Refused(Refusal::TopicUnknown)) => Ok(()),
        Err(error) => Err(error.into()),
    }
}
