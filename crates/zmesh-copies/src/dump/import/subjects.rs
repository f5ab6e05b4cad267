//! Shell: Restores the records of a topic with a subject index, at their offsets and with their times.
//!
//! Only a mirror accepts such records, so the topic is marked as a mirror until it has them all.
//! The mark also keeps producers from taking their offsets. Until the consumer groups are restored,
//! the index has [staging](DumpedIndex::staging) options, and the [`HOLD`] keeps the topic
//! read-only. A rerun recognizes these states, and continues.

use bytes::Bytes;
use zmesh_commands::log::ancestry::TopicAncestor;
use zmesh_protocol::headers::Headers;

use super::error::ImportError;
use super::index_conflicts::{GroupFilters, IndexConflicts, check_origin};
use super::record_copies::RecordCopies;
use crate::dump::jobs::set_ancestors;
use crate::dump::subjects::DumpedIndex;
use crate::log::control::MirrorAction;
use crate::log::position::{HOLD, IN_USE};
use crate::log::subjects::details::IndexDetail;
use crate::log::subjects::{SubjectOptions, SubjectStatus};
use crate::log::{Error, Refusal, Stored, Topic, TopicOptions, define_subjects_as};
use crate::mirror::target;
use crate::subjects::{index_of, restore_detail};

/// A subject index that is being restored.
#[derive(Debug)]
pub(super) struct RestoredIndex {
    topic: Topic,
    id: u64,
    /// The topic's end offset before it was checked.
    end: u64,
    dumped: DumpedIndex,
    record_bytes_max: u32,
    /// Its consumer groups in the dump.
    groups: GroupFilters,
    /// The topic's end offset, while this restore has made it a mirror.
    copied: Option<u64>,
    /// Whether `end_records` has run. It is called again for each batch of scheduled records.
    has_ended: bool,
    copies: RecordCopies,
    /// The details of the index, which wait until the topic is marked as a mirror. A topic that is
    /// already beyond the dump keeps its own details.
    details: Vec<IndexDetail>,
    /// The ancestors that the topic gets with the records.
    pub(super) ancestry: Vec<TopicAncestor>,
}

impl RestoredIndex {
    pub(super) fn new(
        topic: Topic,
        id: u64,
        end: u64,
        dumped: DumpedIndex,
        record_bytes_max: u32,
        groups: GroupFilters,
    ) -> Self {
        Self {
            topic,
            id,
            end,
            dumped,
            record_bytes_max,
            groups,
            copied: None,
            has_ended: false,
            copies: RecordCopies::default(),
            details: Vec::new(),
            ancestry: Vec::new(),
        }
    }

    /// Adds a detail. An application may have created the topic since the dump was checked.
    pub(super) async fn add_detail(&mut self, detail: IndexDetail) -> Result<(), ImportError> {
        check_origin(&self.topic, &self.dumped, &detail).await?;
        self.details.push(detail);
        Ok(())
    }

    /// Adds a record beyond the topic's end. Returns how many more records are now in the topic.
    pub(super) async fn add(
        &mut self,
        stored: Stored,
        headers: Headers,
    ) -> Result<u64, ImportError> {
        let written =
            if self.copies.has_room(&stored, &headers) { 0 } else { self.flush().await? };
        self.copies.push(stored, headers);
        Ok(written)
    }

    /// Writes the remaining records and returns their number. The topic then ends no earlier than it
    /// did in the dump.
    pub(super) async fn end_records(&mut self) -> Result<u64, ImportError> {
        let written = self.flush().await?;
        let next = self.dumped.next;
        if !std::mem::replace(&mut self.has_ended, true) && self.dumped.extends(self.end) {
            self.stage().await?;
        }
        let details = std::mem::take(&mut self.details);
        if target::mark(&self.topic).load().await?.is_some() {
            for detail in details {
                restore_detail(&self.topic, self.id, detail).await?;
            }
            if !self.ancestry.is_empty() {
                set_ancestors(&self.topic, self.id, self.ancestry.clone()).await?;
            }
            target::count(&self.topic, self.id, MirrorAction::Promote { next }).await?;
        }
        self.copied = None;
        Ok(written)
    }

    /// Applies the options from the dump, and releases the topic. A topic that needed no record of
    /// the dump keeps its own options.
    pub(super) async fn complete(&self) -> Result<(), Error> {
        let staging = self.dumped.staging();
        if self.topic.subject_status().await?.options == staging {
            let options = self.topic.view().await?.options;
            let record_bytes_max = self.record_bytes_max;
            self.topic.configure(TopicOptions { record_bytes_max, ..options }).await?;
            self.define(self.dumped.options.clone(), Some(staging)).await?;
        }
        self.topic.cursor(HOLD).clear().await
    }

    async fn flush(&mut self) -> Result<u64, ImportError> {
        let records = self.copies.take();
        if !records.is_empty() {
            let end = self.stage().await?;
            self.copied = Some(target::copy(&self.topic, self.id, end, &records).await?);
        }
        Ok(records.len() as u64)
    }

    /// Prepares the topic for copies, and returns its end offset.
    async fn stage(&mut self) -> Result<u64, ImportError> {
        if let Some(end) = self.copied {
            return Ok(end);
        }
        let present = self.lock().await?;
        let staging = self.dumped.staging();
        // The hold follows the mark, so that it never hides an application's records.
        let is_unused = self.end == 0 || (present.records == 0 && present.options == staging);
        match self.topic.cursor(HOLD).store_if(None, if is_unused { 0 } else { IN_USE }).await {
            Err(Error::Refused(Refusal::CursorMismatch { .. })) => {}
            stored => stored?,
        }
        self.define(staging, Some(present.options)).await?;
        for detail in &self.details {
            // By this time of creation, a rerun recognizes the records as those of the dump.
            if let IndexDetail::Head { created, .. } = *detail {
                let head = IndexDetail::Head { created, last_time: 0, last_id: Bytes::new() };
                restore_detail(&self.topic, self.id, head).await?;
            }
        }
        for ids in
            Vec::from_iter(self.details.extract_if(.., |it| matches!(it, IndexDetail::Ids(_))))
        {
            restore_detail(&self.topic, self.id, ids).await?;
        }
        Ok(*self.copied.insert(present.next))
    }

    /// Marks the topic as a mirror, and returns its state. Applications can write until the mark is
    /// set, so the conflicts are checked again afterwards.
    async fn lock(&mut self) -> Result<SubjectStatus, ImportError> {
        let before = index_of(&self.topic).await?;
        let mut end = self.end;
        if before.is_none() {
            match self.define(self.dumped.staging(), None).await {
                Ok(()) => end = self.dumped.first,
                // An application has defined it first.
                Err(Error::Refused(Refusal::OptionsChanged)) => {}
                Err(error) => return Err(error.into()),
            }
        }
        target::mark(&self.topic).store(0).await?;
        let present = self.topic.subject_status().await?;
        let groups = std::mem::take(&mut self.groups);
        let checked =
            IndexConflicts::recheck(&self.topic, &present, end, &self.dumped, groups).await;
        // The topic of an interrupted restore has only some of its records.
        let is_resumed = before.is_some_and(|it| it.is_restoring);
        if matches!(checked, Err(ImportError::IndexDiffers { .. })) && !is_resumed {
            self.complete().await?;
            target::mark(&self.topic).clear().await?;
        }
        checked.map(|()| present)
    }

    async fn define(
        &self,
        options: SubjectOptions,
        replaces: Option<SubjectOptions>,
    ) -> Result<(), Error> {
        define_subjects_as(&self.topic, options, replaces, self.dumped.first, true).await.map(drop)
    }
}
