//! Shell: The operations of a topic with a [subject index](zmesh_commands::log::subjects).

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use zmesh_base::erased;
use zmesh_commands::log::consumers::{self, GroupOptions, GroupPolicy};
use zmesh_commands::log::subjects::{
    AppendOutcome, AppendTerms, GroupDefinition, GroupStart, GroupTerms, GroupVerdict,
    OUTLINES_BYTES_MAX, PurgeRange, RecordOutline, RecordSearch, SubjectFilter, SubjectOptions,
    SubjectStatus, TopicOutline,
};
use zmesh_commands::log::table::{
    AppendEach, ClaimSubjects, CountSubjects, DefineGroup, DefineSubjects, FindOverlap,
    FindRecords, GetSubjects, ListFiltered, PurgeRecords,
};
use zmesh_commands::log::{Append, Refusal, Start, WithHeaders};
use zmesh_mesh::internals::*;
use zmesh_protocol::codec::{Row, Wire};
use zmesh_protocol::headers::Headers;

use super::consumers::error::GroupError;
use super::consumers::group::Group;
use super::{Log, Stored, Topic};
use crate::log::normalized::Normalized;
use crate::log::{Error, ReadLimits, request};
use crate::replica::Client;

/// How often a caller tries again to claim subjects that another caller is defining.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How often an adoption is tried while further records arrive.
const ADOPTIONS_MAX: usize = 16;
/// The subjects that two pages of a count have in common.
const SUBJECTS_OVERLAP: u64 = 1_024;

impl Topic {
    /// Gives a new or empty topic a subject index, or changes the options of its index. Lower limits
    /// remove records, except those at which [`SubjectOptions::rejects_when_full`] refuses new ones.
    ///
    /// It also adopts the records of a small topic that appends have created: one with the default
    /// options and no consumer group or cursor, all of whose records the new limits keep.
    ///
    /// # Errors
    ///
    /// [`Refusal::NoSubjects`] if the topic has records that cannot be adopted,
    /// [`Refusal::OptionInUse`], [`Refusal::Restoring`] or [`Refusal::SubjectsOverlap`].
    pub async fn configure_subjects(
        &self,
        options: SubjectOptions,
    ) -> Result<SubjectStatus, Error> {
        let replaces = match self.subject_status().await {
            Err(Error::Refused(Refusal::NoSubjects)) => None,
            Err(Error::Refused(Refusal::TopicUnknown)) if !self.must_exist => None,
            status => Some(status?.options),
        };
        define_subjects(self, options, replaces, 0).await
    }

    /// Returns the options and the exact counts of the subject index.
    ///
    /// # Errors
    ///
    /// [`Refusal::NoSubjects`] if the topic has none.
    #[erased]
    pub async fn subject_status(&self) -> Result<SubjectStatus, Error> {
        let query = GetSubjects { topic: self.valid_name()? };
        request::query(&*self.client().await?, query).await
    }

    /// Appends each record whose terms hold and whose id is new, in order and in one round trip.
    ///
    /// # Errors
    ///
    /// As for [`append`](Self::append). A condition that fails is an outcome, and no error.
    pub async fn append_each(
        &self,
        records: Vec<(WithHeaders, AppendTerms)>,
    ) -> Result<Vec<AppendOutcome>, Error> {
        let (mut records, terms): (Vec<_>, _) = records.into_iter().unzip();
        self.add_trace(&mut records);
        let append = Append::with_headers(self.name_bytes(), self.unix_ms(), &records)?;
        self.command(None, AppendEach { id: 0, terms, append }).await
    }

    /// Returns the last record whose subject matches a pattern. The read is linearizable.
    ///
    /// # Errors
    ///
    /// [`Refusal::NoSubjects`] if the topic has no subject index.
    #[erased]
    pub async fn last_of(&self, pattern: &str) -> Result<Option<(Stored, Headers)>, Error> {
        let query = FindRecords {
            topic: self.valid_name()?,
            filter: SubjectFilter::new([pattern]),
            search: RecordSearch::Last,
            records_max: 1,
            bytes_max: 0,
            counts: false,
        };
        let found = request::query(&*self.client().await?, query).await?;
        let Some(batch) = found.batches.first() else { return Ok(None) };
        let stored = |record| Stored { offset: batch.base, timestamp: batch.timestamp, record };
        Ok(batch.decode_with_headers()?.pop().map(|it| (stored(it.record), it.headers)))
    }

    /// Returns the subjects that pass a filter in order, each with its number of records.
    ///
    /// # Errors
    ///
    /// [`Refusal::NoSubjects`] if the topic has no subject index.
    #[erased]
    pub async fn subject_counts(&self, filter: SubjectFilter) -> Result<Vec<(Bytes, u64)>, Error> {
        let mut rows = Vec::<(Bytes, u64)>::new();
        let mut skip = 0;
        loop {
            let topic = self.valid_name()?;
            let query = CountSubjects { topic, filter: filter.clone(), skip, limit: u32::MAX };
            let page = request::query(&*self.client().await?, query).await?;
            // Pages are addressed by position, which shifts when earlier subjects come or go. So
            // they overlap, and one that begins after the last known subject is read from earlier.
            let known = rows.last().map(|(subject, _)| subject.clone());
            let first = page.rows.first().map(|(subject, _)| subject);
            if skip > 0 && first.is_none_or(|first| Some(first) > known.as_ref()) {
                skip = skip.saturating_sub(SUBJECTS_OVERLAP).min(page.total);
                continue;
            }
            let count = page.rows.len() as u64;
            rows.extend(
                page.rows.into_iter().filter(|(subject, _)| Some(subject) > known.as_ref()),
            );
            if skip + count >= page.total {
                return Ok(rows);
            }
            skip += count - SUBJECTS_OVERLAP.min(count / 2);
        }
    }

    /// Removes the records in a range whose subjects pass a filter, and returns their number. Many
    /// records go in steps, which continue even if the caller leaves.
    ///
    /// # Errors
    ///
    /// [`Refusal::NoSubjects`] if the topic has no subject index, or [`Refusal::Sealed`].
    pub async fn purge(&self, filter: SubjectFilter, range: PurgeRange) -> Result<u64, Error> {
        let purge = PurgeRecords { topic: self.valid_name()?, filter, range };
        let (removed, mut is_purging) = self.command(None, purge).await?;
        let mut failures = 0_u32;
        while is_purging {
            let query = GetSubjects { topic: self.valid_name()? }.request()?;
            request::wait_for(self.client().await?.wait(query), failures).await;
            failures = failures.saturating_add(1);
            // The purge has been accepted, so a failed query is not its failure.
            is_purging = self.subject_status().await.is_ok_and(|it| it.is_purging);
        }
        Ok(removed)
    }
}

impl Group {
    /// Returns the filter. It has no patterns if the consumer group gets all records, or does not exist.
    ///
    /// # Errors
    ///
    /// [`Refusal::NoSubjects`] if the topic has no subject index.
    pub async fn filter(&self) -> Result<SubjectFilter, Error> {
        let from = Bytes::from(self.name().to_owned()).try_into()?;
        let query = ListFiltered { topic: self.topic().valid_name()?, from, limit: 1 };
        let found = request::query(&*self.topic().client().await?, query).await?.pop();
        let found = found.filter(|group| group.name == self.name());
        Ok(found.map(|group| group.definition.terms.filter).unwrap_or_default())
    }

    /// Like [`create_with`](Self::create_with), for only the records whose subjects pass a filter.
    ///
    /// # Errors
    ///
    /// Also [`Refusal::NoSubjects`], [`Refusal::Restoring`], and [`Refusal::SubjectsOverlap`] if another
    /// consumer group of a work queue would get the same records.
    pub async fn create_filtered(
        &self,
        filter: SubjectFilter,
        start: Start,
        options: GroupOptions,
        policy: GroupPolicy,
    ) -> Result<(), GroupError> {
        let terms = GroupTerms { filter, ..GroupTerms::default() };
        let command = DefineGroup {
            topic: self.topic().valid_name().map_err(Error::from)?,
            group: Bytes::from(self.name().to_owned()).try_into().map_err(Error::from)?,
            start: match start {
                Start::End => GroupStart::End,
                Start::First => GroupStart::Offset(0),
                Start::Offset(offset) => GroupStart::Offset(offset),
            },
            definition: GroupDefinition { options: options.normalized(), policy, terms }.into(),
            replaces: None,
        };
        match self.topic().command(None, command).await? {
            GroupVerdict::Defined(_) => Ok(()),
            GroupVerdict::Changed => Err(consumers::Refusal::Differs.into()),
            GroupVerdict::Overlaps => Err(Error::from(Refusal::SubjectsOverlap).into()),
            GroupVerdict::TooMany => Err(consumers::Refusal::TooManyGroups.into()),
        }
    }
}

/// Sends [`DefineSubjects`], unless another topic captures some of the subjects.
///
/// The topics lie in different Raft groups. So the subjects are first claimed, and the definition
/// counts only while that claim lasts. The claim of a caller that dies expires.
///
/// # Errors
///
/// [`Refusal::SubjectsOverlap`], [`Refusal::OptionsChanged`] or [`Refusal::NoSubjects`].
#[erased]
pub async fn define_subjects(
    topic: &Topic,
    options: SubjectOptions,
    replaces: Option<SubjectOptions>,
    first: u64,
) -> Result<SubjectStatus, Error> {
    define_subjects_as(topic, options, replaces, first, false).await
}

/// Like [`define_subjects`]. With `is_restore`, it also changes a topic that is being restored.
///
/// # Errors
///
/// As for [`define_subjects`].
#[erased]
pub async fn define_subjects_as(
    topic: &Topic,
    options: SubjectOptions,
    replaces: Option<SubjectOptions>,
    first: u64,
    is_restore: bool,
) -> Result<SubjectStatus, Error> {
    let name = topic.valid_name()?;
    let mut patterns = options.captures.clone();
    let captured = BTreeSet::from_iter(replaces.iter().flat_map(|it| it.captures.clone()));
    patterns.retain(|pattern| !captured.contains(pattern));
    let options = Box::new(options);
    let replaces = replaces.map(Box::new);
    let define = DefineSubjects {
        topic: name.clone(),
        first,
        deadline: 0,
        options,
        replaces,
        adopts: None,
        is_restore,
    };
    if patterns.is_empty() {
        return define_or_adopt(topic, define).await;
    }
    let clients = log_clients(&topic.log).await?;
    let began = topic.clock().now();
    let claim = ClaimSubjects { topic: name, token: topic.log.node.random_nonzero(), patterns };
    let deadline = loop {
        match request::command(&clients[0], claim.clone()).await? {
            Some(deadline) => break deadline,
            None if topic.clock().now() < began + topic.log.timeout => {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            None => return Err(Refusal::SubjectsOverlap.into()),
        }
    };
    let defined = async {
        for client in &clients {
            let query =
                FindOverlap { topic: claim.topic.clone(), patterns: claim.patterns.clone() };
            if request::query(client, query).await? {
                return Err(Refusal::SubjectsOverlap.into());
            }
        }
        define_or_adopt(topic, DefineSubjects { deadline, ..define }).await
    };
    let defined = defined.await;
    // A definition with an unknown outcome may still take effect.
    if !matches!(defined, Err(Error::Client(_))) {
        let end = ClaimSubjects { patterns: Vec::new(), ..claim };
        let _expires = request::command(&clients[0], end).await;
    }
    defined
}

/// Sends a definition. If records have come first, it reads them and sends it again with their outlines.
#[erased]
async fn define_or_adopt(topic: &Topic, define: DefineSubjects) -> Result<SubjectStatus, Error> {
    match topic.command(None, define.clone()).await {
        Err(Error::Refused(Refusal::NoSubjects)) => {}
        defined => return defined,
    }
    let view = topic.view().await?;
    let mut outline = TopicOutline { id: view.id, first: view.first, records: Vec::new() };
    for _ in 0..ADOPTIONS_MAX {
        complete(topic, &mut outline).await?;
        let adopts = Some(Box::new(outline.clone()));
        match topic.command(None, DefineSubjects { adopts, ..define.clone() }).await {
            Err(Error::Refused(Refusal::OffsetMismatch { .. })) => {}
            defined => return defined,
        }
    }
    Err(Refusal::NoSubjects.into())
}

/// Adds the records that an outline lacks.
async fn complete(topic: &Topic, outline: &mut TopicOutline) -> Result<(), Error> {
    while outline.size() <= OUTLINES_BYTES_MAX {
        let from = outline.first + outline.records.len() as u64;
        let (page, headers) = topic.read_with_headers(from, ReadLimits::PAGE).await?;
        if page.records.is_empty() {
            return Ok(());
        }
        for (it, headers) in page.records.into_iter().zip(headers) {
            outline
                .records
                .push(RecordOutline::new(it.record.with_headers(headers), it.timestamp)?);
        }
    }
    Err(Refusal::NoSubjects.into())
}

/// Returns a client for each Raft group of the log.
///
/// # Errors
///
/// No replica is known.
pub async fn log_clients(log: &Log) -> Result<Vec<Client>, Error> {
    Ok((0..log.group_count().await?).map(|group| log.client(group)).collect())
}
