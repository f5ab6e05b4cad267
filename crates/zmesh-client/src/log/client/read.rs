//! Shell: Reads the records that a topic has, in as many requests as that takes.

use std::ops::Range;

use zmesh_base::erased;
use zmesh_protocol::headers::Headers;

use super::topic::{Records, Stored, Topic};
use crate::log::bookmark::{Bookmark, TopicOrigin};
use crate::log::error::Error;
use crate::paged::{ListPart, PagedList, page_size};

/// Limits for a read. The default has none.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct ReadLimits {
    /// Any value but `u32::MAX` asks for one page of at most so many bytes, and of at most 4 MiB.
    /// If the first batch is larger, only that batch is returned.
    pub bytes: u32,
    /// Maximum records. Unless `bytes` is set, fewer are returned only at the end of the topic.
    pub records: u32,
}

impl ReadLimits {
    /// One page of up to 1 MiB, for a reader that continues after its last record.
    pub const PAGE: Self = Self { bytes: 1024 * 1024, records: 65_536 };
}

impl Default for ReadLimits {
    fn default() -> Self {
        Self { bytes: u32::MAX, records: u32::MAX }
    }
}

impl Topic {
    /// Reads the records from offset `from` to the current end, or to the `limits`. The result is
    /// empty if there are none yet. Sees every record acknowledged before the call, and only
    /// committed records. For more records than fit into memory, use [`tail`](Self::tail) or
    /// [`read_range`](Self::read_range).
    ///
    /// # Errors
    ///
    /// [`Error`]; a read has no side effects. [`Refusal::OffsetTooOld`](zmesh_commands::log::Refusal)
    /// contains the oldest retained offset; [`Refusal::TopicRemade`](zmesh_commands::log::Refusal) means
    /// that the topic was recreated.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn read(&self, from: u64, limits: ReadLimits) -> Result<Records, Error> {
        Ok(self.read_with_headers(from, limits).await?.0)
    }

    /// Like [`read`](Self::read), but also returns the headers of each record, in the same order.
    ///
    /// # Errors
    ///
    /// As [`read`](Self::read).
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn read_with_headers(
        &self,
        from: u64,
        limits: ReadLimits,
    ) -> Result<(Records, Vec<Headers>), Error> {
        self.read_within(self.known_topic.of(from), from, limits).await
    }

    /// Like [`read`](Self::read), but starts at a bookmark.
    ///
    /// # Errors
    ///
    /// As [`read`](Self::read). [`Refusal::TopicRemade`](zmesh_commands::log::Refusal) or
    /// [`ClientError::OtherCluster`](crate::replica::ClientError) means that the bookmark belongs
    /// to a different topic.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn read_at(&self, bookmark: &Bookmark, limits: ReadLimits) -> Result<Records, Error> {
        Ok(self.read_at_with_headers(bookmark, limits).await?.0)
    }

    /// Like [`read_at`](Self::read_at), but also returns the headers of each record, in the same
    /// order.
    ///
    /// # Errors
    ///
    /// As [`read_at`](Self::read_at).
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn read_at_with_headers(
        &self,
        bookmark: &Bookmark,
        limits: ReadLimits,
    ) -> Result<(Records, Vec<Headers>), Error> {
        let read = |origin| self.read_within(Some(origin), bookmark.offset, limits);
        match read(bookmark.origin).await {
            Err(error) => read(self.successor(*bookmark, error).await?).await,
            found => found,
        }
    }

    /// Reads the records that exist in a range of offsets, with their headers. It fails as
    /// [`read`](Self::read) does.
    pub fn read_range(&self, offsets: Range<u64>) -> PagedList<(Stored, Headers), Error> {
        let origin = self.known_topic.of(offsets.start);
        PagedList::new(RangeReader { topic: self.clone(), origin, offsets }, RangeReader::read)
    }

    /// Reads from the incarnation `of`, or from the current one, and binds the handle to it.
    #[erased]
    async fn read_within(
        &self,
        of: Option<TopicOrigin>,
        from: u64,
        limits: ReadLimits,
    ) -> Result<(Records, Vec<Headers>), Error> {
        let is_page = limits.bytes != u32::MAX;
        let wanted = limits.records.max(1) as usize;
        let first = if is_page { limits } else { page_limits(wanted) };
        let (origin, mut found, mut headers) = self.read_up_to(of, from, first, wanted).await?;
        if !is_page && let Some(last) = found.records.last() {
            let offsets = last.offset + 1..found.end;
            let reader = RangeReader { topic: self.clone(), origin: Some(origin), offsets };
            let rest =
                PagedList::new(reader, RangeReader::read).limit(wanted - found.records.len());
            let mut next = last.offset + 1;
            for (stored, own) in rest.await? {
                found.gaps |= stored.offset > next;
                next = stored.offset + 1;
                found.records.push(stored);
                headers.push(own);
            }
        }
        self.known_topic.set(origin);
        Ok((found, headers))
    }
}

/// The offsets that remain to be read.
#[derive(Clone, Debug)]
struct RangeReader {
    topic: Topic,
    origin: Option<TopicOrigin>,
    offsets: Range<u64>,
}

impl RangeReader {
    async fn read(self, wanted: usize) -> Result<ListPart<(Stored, Headers), Self>, Error> {
        let Self { topic, origin, offsets } = self;
        if offsets.is_empty() {
            return Ok((Vec::new(), None));
        }
        let limits = page_limits(wanted);
        let (origin, page, headers) =
            topic.read_up_to(origin, offsets.start, limits, wanted.max(1)).await?;
        let end = offsets.end.min(page.end);
        let rest = page.records.last().map(|last| last.offset + 1..end);
        let rest = rest.map(|offsets| Self { topic, origin: Some(origin), offsets });
        let records = page.records.into_iter().zip(headers);
        Ok((records.take_while(|(stored, _)| stored.offset < end).collect(), rest))
    }
}

fn page_limits(wanted: usize) -> ReadLimits {
    ReadLimits { records: page_size(wanted, ReadLimits::PAGE.records), ..ReadLimits::PAGE }
}
