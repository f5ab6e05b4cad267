//! Shell: Restores the records of a topic at their offsets and with their times.
//!
//! Only a mirror accepts such records, so the topic is marked as one until it has them all. The
//! [`HOLD`] beside the mark tells a rerun that this is an interrupted restore.
//!
//! Invariant: a topic gets records only if all that it has had are those of the dump's topic.

use zmesh_commands::log::ancestry::{TopicAncestor, common_end};
use zmesh_protocol::headers::Headers;

use super::error::ImportError;
use super::record_copies::RecordCopies;
use crate::dump::jobs::{ancestry, set_ancestors};
use crate::dump::line::TopicPlace;
use crate::log::control::MirrorAction;
use crate::log::position::HOLD;
use crate::log::{Error, Stored, Topic, TopicView};
use crate::mirror::target;

/// A topic with a place in the dump, and no subject index.
#[derive(Debug)]
pub(super) struct PlacedTopic {
    topic: Topic,
    id: u64,
    place: TopicPlace,
    /// Whether the topic has had only records of the dump's topic, and so can get further ones.
    is_prefix: bool,
    /// The topic's end offset.
    end: u64,
    is_marked: bool,
    copies: RecordCopies,
}

impl PlacedTopic {
    /// Fails if the topic has other records where the dump has some. Writes nothing.
    pub(super) async fn check(
        topic: &Topic,
        view: &TopicView,
        place: TopicPlace,
    ) -> Result<Self, ImportError> {
        let common = common_end(&ancestry(topic, view).await?, &place.ancestry);
        let is_prefix = view.next <= common;
        if !is_prefix && place.next() > common {
            return Err(ImportError::TopicDiffers {
                topic: topic.name().to_owned(),
                offset: common,
            });
        }
        let copies = RecordCopies::default();
        Ok(Self {
            topic: topic.clone(),
            id: view.id,
            place,
            is_prefix,
            end: view.next,
            is_marked: false,
            copies,
        })
    }

    /// Whether the topic gets records or offsets from the dump.
    fn is_extended(&self) -> bool {
        self.is_prefix && self.end < self.place.next()
    }

    /// Adds a record beyond the topic's end. Returns how many more records are now in the topic.
    pub(super) async fn add(
        &mut self,
        stored: Stored,
        headers: Headers,
    ) -> Result<u64, ImportError> {
        if !self.is_prefix {
            return Err(self.differs());
        }
        let written =
            if self.copies.has_room(&stored, &headers) { 0 } else { self.flush().await? };
        self.copies.push(stored, headers);
        Ok(written)
    }

    /// Writes the remaining records and returns their number. The topic then ends where it did in the dump.
    pub(super) async fn end_records(&mut self) -> Result<u64, ImportError> {
        let written = self.flush().await?;
        if self.is_extended() {
            self.mark().await?;
        }
        if target::mark(&self.topic).load().await?.is_some() {
            let next = self.place.next().max(self.end);
            self.set_ancestors(next).await?;
            target::count(&self.topic, self.id, MirrorAction::Promote { next }).await?;
            self.end = next;
        }
        self.is_marked = false;
        Ok(written)
    }

    async fn flush(&mut self) -> Result<u64, ImportError> {
        let records = self.copies.take();
        if !records.is_empty() {
            self.mark().await?;
            self.end = target::copy(&self.topic, self.id, self.end, &records).await?;
        }
        Ok(records.len() as u64)
    }

    /// Applications can append until the mark is set, so the end is checked afterwards.
    async fn mark(&mut self) -> Result<(), ImportError> {
        if self.is_marked {
            return Ok(());
        }
        self.topic.cursor(HOLD).store(0).await?;
        target::mark(&self.topic).store(0).await?;
        if self.topic.view().await?.next > self.end {
            target::mark(&self.topic).clear().await?;
            self.topic.cursor(HOLD).clear().await?;
            return Err(self.differs());
        }
        // A dump that is not of one moment may have records beyond its stated end.
        self.set_ancestors(u64::MAX).await?;
        self.is_marked = true;
        Ok(())
    }

    async fn set_ancestors(&self, end: u64) -> Result<(), Error> {
        let mut ancestors = self.place.ancestry.clone();
        ancestors.first_mut().into_iter().for_each(|it: &mut TopicAncestor| it.end = end);
        set_ancestors(&self.topic, self.id, ancestors).await
    }

    fn differs(&self) -> ImportError {
        ImportError::TopicDiffers { topic: self.topic.name().to_owned(), offset: self.end }
    }
}
