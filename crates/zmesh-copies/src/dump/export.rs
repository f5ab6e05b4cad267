//! Shell: Exports everything that a cluster stores to a dump.
//!
//! Everything is read from a cut that the members hold, however long the export takes.
//!
//! If the members refuse this caller a cut, only the keys are pinned. Each topic is then written
//! from its oldest record to the end offset that it has when its export starts, as far as the
//! [`cut`] allows. If retention removes records before they are read, they are counted, and the
//! export continues once to the topic's new end, again as far as the cut allows.

mod cut;
mod groups;
mod outbox;
mod queues;
mod scheduled;
mod subjects;

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::ops::Range;
use std::time::Duration;

use cut::Cut;
use outbox::OutboxExport;
use zmesh_base::feature::Feature;
use zmesh_log::payloads::id_in;
use zmesh_mesh::{AsMesh, HandlerError};
use zmesh_node::__private::stored_policy;
use zmesh_node::access::Access;
use zmesh_node::internals::*;
use zmesh_protocol::access::ledger::StoredPolicy;
use zmesh_protocol::headers::Headers;
use zmesh_store::rows::is_note;

use super::elements::line_of;
use super::group::DumpedGroup;
use super::leased::Leased;
use super::line::{Line, TopicPlace};
use super::{Counts, Header, PLACES_VERSION, WRITERS_VERSION, Writer, jobs};
use crate::cuts::held::HeldCut;
use crate::error::ErrorCode;
use crate::kv::whole::{Key, KeyContent, Pin, PinnedView};
use crate::kv::{self, KeyRange, Kind, Kv};
use crate::levels::await_agreement;
use crate::log::control::MARK;
use crate::log::groups::GroupError;
use crate::log::{self, Log, ReadLimits, Refusal, Stored, Topic, TopicView};
use crate::replica::ClientError;
use crate::service::Service;
use crate::undecodable;

/// The timeout for one operation.
const OPERATION_MAX: Duration = Duration::from_secs(30);
/// The number of keys between two progress reports.
const PROGRESS_KEYS: u64 = 1_024;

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
    /// `None` if the dump is partial.
    access: Option<Access>,
    cluster: String,
    range: KeyRange,
    revision: u64,
}

/// The counts of the items in a dump, and of the data that it omits.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct Report {
    /// The items in the dump, and the omitted leased keys, which include locks.
    pub counts: Counts,
    /// The omitted cursors of the dumped topics: all of them if the members held no cut.
    pub cursors: u64,
    /// The omitted consumer groups of the dumped topics, which were created during the export.
    pub consumer_groups: u64,
    /// The records that retention, a trim or the deletion of their topic removed during the export,
    /// before it had read them. In a compacted topic, this is an upper bound. There are none if the
    /// members held a cut.
    pub removed_records: u64,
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
    /// The keys and the topics did not agree in several attempts, because the outbox appended too
    /// much, or new consumer groups processed jobs, while the topics were listed.
    #[error("the cluster changed too fast to begin a consistent dump: try again")]
    Overtaken,
    /// A queue needed the space of jobs that the dump had yet to read. That cannot happen while the
    /// members hold a cut.
    #[error("the queue {topic} dropped {records} records before the dump had read them")]
    JobsRemoved {
        /// Its name.
        topic: String,
        /// The number of records.
        records: u64,
    },
}

impl Export {
    /// Creates an export of everything in the cluster called `cluster`, reached through `node`.
    pub fn new(node: &impl AsMesh, cluster: impl Into<String>) -> Self {
        let node = node.as_mesh();
        let kv = Kv::new(node).with_timeout(OPERATION_MAX);
        let log = Log::new(node);
        let cluster = cluster.into();
        let range = KeyRange::all();
        let access = Some(Access::of(node).with_timeout(OPERATION_MAX));
        Self { kv, log: Some(log.with_timeout(OPERATION_MAX)), access, cluster, range, revision: 0 }
    }

    /// Omits the topics and the access policy.
    pub fn keys_only(self) -> Self {
        Self { access: None, ..self.without_log() }
    }

    /// Exports everything of a cluster that runs no log.
    pub fn without_log(self) -> Self {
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

    /// Writes the dump and returns its counts. Logs a warning if it omits records, cursors or
    /// consumer groups.
    ///
    /// # Errors
    ///
    /// As [`write_with_report`](Self::write_with_report).
    ///
    /// # Cancel safety
    ///
    /// Dropping the future leaves the same partial output as an error.
    pub async fn write<W: Write>(
        &self,
        out: W,
        progress: Progress<'_>,
    ) -> Result<Counts, ExportError> {
        let Report { counts, cursors, consumer_groups, removed_records } =
            self.write_with_report(out, progress).await?;
        if removed_records > 0 {
            tracing::warn!(removed_records, "records were removed before the dump had read them");
        }
        if cursors + consumer_groups > 0 {
            tracing::warn!(cursors, consumer_groups, "the dump omits cursors or consumer groups");
        }
        Ok(counts)
    }

    /// Writes the dump, and returns what it contains and what it omits.
    ///
    /// # Errors
    ///
    /// Returns an [`ExportError`], with [`Failure::Compacted`](kv::Failure::Compacted) if the
    /// revision given to [`at`](Self::at) was compacted. The partial output has no last line, so
    /// it is not a valid dump.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future leaves the same partial output as an error.
    pub async fn write_with_report<W: Write>(
        &self,
        out: W,
        progress: Progress<'_>,
    ) -> Result<Report, ExportError> {
        // This query waits for a member to connect, and its error explains why none does.
        self.kv.state().await?;
        await_agreement(self.kv.client()).await.map_err(kv::Error::from)?;
        let Some(held) = self.hold().await? else { return self.write_running(out, progress).await };
        let (kv, log) = held.clients();
        let kv = kv.with_timeout(OPERATION_MAX);
        let log = log.with_timeout(OPERATION_MAX);
        let export = Self { kv: kv.clone(), log: Some(log.clone()), ..self.clone() };
        let report = async {
            let has_scheduled = !log.scheduled_counts().await?.is_empty();
            let (cut, view) = Cut::of_held(&kv, &log).await?;
            export.write_view(view, Some(&cut), has_scheduled, &mut None, out, progress).await
        };
        let report = report.await;
        held.release().await;
        report
    }

    /// Asks the members to hold a cut. Returns `None` if only keys are exported, or if the members
    /// run no log or refuse this caller.
    async fn hold(&self) -> Result<Option<HeldCut>, ExportError> {
        if self.log.is_none() {
            return Ok(None);
        }
        match HeldCut::take(self.kv.client().node()).await {
            Ok(held) => Ok(Some(held)),
            Err(HandlerError { code: ErrorCode::NoHandler | ErrorCode::Refused, .. }) => Ok(None),
            Err(HandlerError { code, message }) => {
                Err(kv::Error::from(ClientError::Refused { code, message }).into())
            }
        }
    }

    /// Writes the dump without a held cut, so the topics may change while they are read.
    async fn write_running<W: Write>(
        &self,
        out: W,
        progress: Progress<'_>,
    ) -> Result<Report, ExportError> {
        // A record that is scheduled now may fall due beyond the cut.
        let has_scheduled = match &self.log {
            Some(log) => !log.scheduled_counts().await?.is_empty(),
            None => false,
        };
        let (cut, view, pin) = match &self.log {
            Some(log) => Cut::take(&self.kv, log).await.map(|it| (Some(it.0), it.1, it.2))?,
            None => PinnedView::pinned(&self.kv).await.map(|(view, pin)| (None, view, pin))?,
        };
        let mut pin = Some(pin);
        let report =
            self.write_view(view, cut.as_ref(), has_scheduled, &mut pin, out, progress).await;
        if let Some(pin) = pin {
            pin.release().await;
        }
        if let Some(cut) = cut {
            cut.queues.release().await;
        }
        report
    }

    /// Writes the dump, and releases the view's pin early if the topics do not need it.
    async fn write_view<W: Write>(
        &self,
        view: PinnedView,
        cut: Option<&Cut>,
        has_scheduled: bool,
        pin: &mut Option<Pin>,
        out: W,
        progress: Progress<'_>,
    ) -> Result<Report, ExportError> {
        let outbox = match cut {
            Some(cut) => OutboxExport::read(&view, cut).await?,
            None => None,
        };
        let mirrored_policy = match cut {
            Some(cut) => cut.standby.policy(&view).await?,
            None => None,
        };
        let mut writer = self.keys(view, mirrored_policy, out, progress).await?;
        // Only the outbox is read after the topics.
        if let Some(pin) = pin.take_if(|_| outbox.is_none()) {
            pin.release().await;
        }
        let mut report = Report::default();
        // One pass exports the topics of all Raft groups, so list the log service only once.
        for service in Service::all(1) {
            match (service, self.log.as_ref().zip(cut)) {
                (Service::Log(_), Some((log, cut))) => {
                    topics(
                        log,
                        cut,
                        has_scheduled,
                        outbox.as_ref(),
                        &mut writer,
                        &mut report,
                        progress,
                    )
                    .await?;
                }
                (Service::Log(_), None) | (Service::Store, _) => {}
            }
        }
        if let Some(outbox) = outbox {
            outbox.write(&mut writer).await?;
        }
        Ok(Report { counts: writer.end()?.1, ..report })
    }

    /// Writes the first line and the keys.
    async fn keys<W: Write>(
        &self,
        mut view: PinnedView,
        mirrored_policy: Option<StoredPolicy>,
        out: W,
        progress: Progress<'_>,
    ) -> Result<Writer<W>, ExportError> {
        if self.revision > 0 {
            view.revision.number = self.revision;
        }
        let total = self.kv.state().await?.keys;
        let policy = match (&self.access, mirrored_policy) {
            (Some(_), Some(policy)) => Some(policy),
            (Some(access), None) => Some(stored_policy(access).await?.portable())
                .filter(|it| it.definition.revision > 0),
            (None, _) => None,
        };
        // Until its upgrade is complete, a cluster must be able to restore its dumps with 0.4.0.
        let has_writers = Feature::SparingFlush.is_enabled_at(self.kv.client().agreed_level());
        let version = if has_writers { WRITERS_VERSION } else { PLACES_VERSION };
        let cluster = self.cluster.clone();
        let revision = view.revision.number;
        let leased = Leased::read(&view, &self.range).await?;
        let mut writer = Writer::new(out, &Header { version, cluster, revision })?;
        match policy {
            Some(policy) if policy.ledger.is_empty() => {
                writer.line(&Line::Policy(Box::new(policy.definition)))?;
            }
            Some(policy) => writer.line(&Line::Access(Box::new(policy)))?,
            None => {}
        }
        let mut keys = view.keys(&self.range);
        while let Some(key) = keys.next().await? {
            if is_note(&key.name) {
                // Restored data is not a mirror.
                continue;
            }
            if leased.has(&key) {
                // Leases are not restored, so the key would never expire.
                writer.leave_out();
            } else {
                write_key(&view, &key, &mut writer).await?;
            }
            let done = writer.counts().keys;
            if done.is_multiple_of(PROGRESS_KEYS) {
                progress("keys", done, total.max(done));
            }
        }
        let done = writer.counts().keys;
        progress("keys", done, total.max(done));
        Ok(writer)
    }
}

async fn write_key<W: Write>(
    view: &PinnedView,
    key: &Key,
    writer: &mut Writer<W>,
) -> Result<(), ExportError> {
    let header = match &key.value {
        KeyContent::String(value) => {
            return Ok(writer.write_string(&key.name, value, key.writer, key.expires_at)?);
        }
        KeyContent::Collection { header, .. } => header,
    };
    // Only a stream exists without elements.
    let mut elements = view.elements(key);
    let mut is_started = header.kind == Kind::Stream;
    if is_started {
        writer.start_collection(&key.name, header.kind, key.expires_at)?;
    }
    while let Some(element) = elements.next().await? {
        let line = line_of(header, &element).map_err(|_| undecodable(&key.name))?;
        let Some(line) = line else { continue };
        if !std::mem::replace(&mut is_started, true) {
            writer.start_collection(&key.name, header.kind, key.expires_at)?;
        }
        writer.line(&line)?;
    }
    Ok(())
}

/// Writes the topics, and then their consumer groups, cursors and queue options.
///
/// Without `has_scheduled`, any scheduled records were scheduled after the export began, so the
/// topics are not asked for them.
async fn topics<W: Write>(
    log: &Log,
    cut: &Cut,
    has_scheduled: bool,
    outbox: Option<&OutboxExport<'_>>,
    writer: &mut Writer<W>,
    report: &mut Report,
    progress: Progress<'_>,
) -> Result<(), ExportError> {
    let mut groups = Vec::new();
    let mut cursors = Vec::new();
    let mut queues = Vec::new();
    let mut cancelled = Vec::new();
    for (name, (noted, _)) in &cut.topics {
        let topic = log.topic(name.clone());
        let before = writer.counts().records;
        let view = cut.latest(&topic).await?.unwrap_or(*noted);
        let mut options = view.options;
        queues.extend(cut.queues.line(name, &mut options));
        let index = cut.indexes.get(name, &view);
        let ancestry = jobs::ancestry(&topic, &view).await?;
        let place = TopicPlace { first: view.first, ancestry };
        cancelled.extend(jobs::notes(&topic, "").await?.0.into_iter().map(Line::Jobs));
        writer.start_topic(name, &options, index.as_ref(), Some(place))?;
        if index.is_some() {
            subjects::write_details(&topic, view.next, writer).await?;
        }
        // Only the cursors of a held cut are exact.
        if cut.is_held {
            cursors.extend(groups::cursors(&topic, &view).await?.into_iter().map(Line::Cursor));
        }
        let (mut removed, mut end) = records(&topic, &view, cut, writer, progress).await?;
        let pending = if has_scheduled { scheduled::page(&topic, view.id, 0).await? } else { None };
        // Catching up leaves fewer due records to hold in memory, if the cut allows it.
        if let Some(pending) = &pending
            && cut.latest(&topic).await?.is_some()
        {
            removed += records_in(&topic, end..pending.end, writer, progress).await?;
            end = pending.end;
        }
        let written = writer.counts().records - before;
        removed = removed.max(cut.indexes.records_below(name, end).saturating_sub(written));
        let mut held_ids = BTreeSet::new();
        for (offset, held) in outbox.iter().flat_map(|outbox| outbox.placed(name)) {
            held_ids.extend(id_in(&held.headers));
            writer.write_held(*offset, held)?;
        }
        if let Some(pending) = pending {
            removed += scheduled::write(&topic, end, pending, &held_ids, writer).await?;
        }
        if removed > 0 && (cut.queues.has_jobs(name) || cut.indexes.has_jobs(name)) {
            return Err(ExportError::JobsRemoved { topic: name.clone(), records: removed });
        }
        report.removed_records += removed;
        let own_groups = cut.groups.of_topic(name, view.id);
        if !cut.is_held {
            match count_positions(&topic, &view, own_groups.len(), report).await {
                Ok(()) | Err(log::Error::Refused(Refusal::TopicUnknown)) => {}
                Err(error) => return Err(error.into()),
            }
        }
        groups.extend(own_groups);
    }
    let groups = groups.into_iter().flat_map(DumpedGroup::into_lines);
    let mut lines = groups.chain(cancelled).chain(cursors).chain(queues);
    Ok(lines.try_for_each(|line| writer.line(&line))?)
}

/// Adds a topic's cursors and omitted consumer groups to the report.
async fn count_positions(
    topic: &Topic,
    view: &TopicView,
    dumped_groups: usize,
    report: &mut Report,
) -> Result<(), log::Error> {
    if view.cursors > 0 {
        let mark = topic.cursor(String::from_utf8_lossy(MARK)).load().await?;
        report.cursors += u64::from(view.cursors) - u64::from(mark.is_some());
    }
    match topic.groups().await {
        Ok(groups) => report.consumer_groups += groups.len().saturating_sub(dumped_groups) as u64,
        Err(GroupError::Log(error)) => return Err(error),
        // The topic was deleted in the meantime.
        Err(_) => {}
    }
    Ok(())
}

/// Writes the records that the topic had when the view `seen` was taken. Returns how many were
/// removed before they could be read, and the offset up to which it has read.
async fn records<W: Write>(
    topic: &Topic,
    seen: &TopicView,
    cut: &Cut,
    writer: &mut Writer<W>,
    progress: Progress<'_>,
) -> Result<(u64, u64), ExportError> {
    let mut removed = records_in(topic, seen.first..seen.next, writer, progress).await?;
    // Retention has removed old records in favour of newer ones, which are now the content of the
    // topic. Only one more pass reads them, so the dump ends however fast producers append.
    if let Some(end) = current_end(topic, seen).await?
        && removed > 0
        && cut.latest(topic).await?.is_some()
    {
        removed += records_in(topic, seen.next..end, writer, progress).await?;
        current_end(topic, seen).await?;
        return Ok((removed, end));
    }
    Ok((removed, seen.next))
}

/// Returns the topic's end offset, or `None` if it was deleted. Fails if it was recreated, because
/// the dump may then contain records of both incarnations.
async fn current_end(topic: &Topic, seen: &TopicView) -> Result<Option<u64>, ExportError> {
    match topic.view().await {
        Ok(view) if view.id == seen.id => Ok(Some(view.next)),
        Ok(_) => Err(ExportError::TopicRemade { topic: topic.name().to_owned() }),
        Err(log::Error::Refused(Refusal::TopicUnknown)) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Writes the records in a range of offsets, and returns how many the topic no longer has.
async fn records_in<W: Write>(
    topic: &Topic,
    offsets: Range<u64>,
    writer: &mut Writer<W>,
    progress: Progress<'_>,
) -> Result<u64, ExportError> {
    let write = |stored: Stored, headers: &Headers| writer.write_stored(&stored, headers);
    read_range(topic, offsets, progress, write).await
}

/// Visits the records in a range of offsets, and returns how many the topic no longer has.
async fn read_range(
    topic: &Topic,
    Range { start, end }: Range<u64>,
    progress: Progress<'_>,
    mut visit: impl FnMut(Stored, &Headers) -> io::Result<()>,
) -> Result<u64, ExportError> {
    let what = format!("records of {}", topic.name());
    let mut offset = start;
    let mut removed = 0;
    while offset < end {
        progress(&what, offset - start, end - start);
        let (read, headers) = match topic.read_with_headers(offset, ReadLimits::PAGE).await {
            Err(log::Error::Refused(Refusal::OffsetTooOld { first })) => {
                removed += first.min(end).saturating_sub(offset);
                offset = first;
                continue;
            }
            Err(log::Error::Refused(Refusal::TopicUnknown)) => return Ok(removed + end - offset),
            read => read?,
        };
        let read = read.records;
        let Some(last) = read.last() else { break };
        offset = last.offset + 1;
        let read = read.into_iter().take_while(|it| it.offset < end);
        for (stored, headers) in read.zip(&headers) {
            visit(stored, headers)?;
        }
    }
    Ok(removed)
}
