//! Shell: Reads the changes of one key, up to the revision at which the read began.

use bytes::Bytes;
use zmesh_base::erased;
use zmesh_commands::kv::table::GetHistory;
use zmesh_commands::kv::{Event, Events, Failure, PAGE_LIMIT_MAX, Position};

use super::requests::Respondent;
use super::{Kv, Revision};
use crate::kv::error::Error;
use crate::paged::{ListPart, PagedList, page_size};

/// The position of a read in the history of a key.
#[derive(Clone, Debug)]
struct HistoryReader {
    kv: Kv,
    key: Bytes,
    after: u64,
    /// The store's revision at the first page. Once it is known, the next change has the revision
    /// `after + 1`.
    until: Option<u64>,
}

impl Kv {
    /// Returns the changes of a key after a revision, oldest first, as far back as the history is
    /// retained: all of them, or the first `limit`. The revision is a number or a [`Revision`].
    ///
    /// # Errors
    ///
    /// [`Error`]; a read has no side effects. [`Failure::Compacted`] if changes leave the history
    /// during the read.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn history(
        &self,
        key: impl Into<Bytes>,
        after: impl Into<Revision>,
        limit: impl Into<Option<u32>>,
    ) -> Result<Events, Error> {
        let limit = limit.into().map_or(usize::MAX, |limit| limit as usize);
        HistoryReader::new(self, key.into(), after.into()).read_all(limit).await
    }

    /// Like [`history`](Self::history), for a caller that handles the changes page by page.
    pub fn history_pages(
        &self,
        key: impl Into<Bytes>,
        after: impl Into<Revision>,
    ) -> PagedList<Event, Error> {
        PagedList::new(HistoryReader::new(self, key.into(), after.into()), HistoryReader::read_part)
    }
}

impl HistoryReader {
    fn new(kv: &Kv, key: Bytes, after: Revision) -> Self {
        Self { kv: kv.of_revision(after), key, after: after.number, until: None }
    }

    #[erased]
    async fn read_all(mut self, limit: usize) -> Result<Events, Error> {
        let mut all = self.read(limit).await?;
        while has_more(&all) && all.events.len() < limit {
            let page = self.read(limit - all.events.len()).await?;
            all.events.extend(page.events);
            all.next = page.next;
        }
        Ok(all)
    }

    async fn read_part(mut self, wanted: usize) -> Result<ListPart<Event, Self>, Error> {
        let page = self.read(wanted).await?;
        let rest = has_more(&page).then_some(self);
        Ok((page.events, rest))
    }

    async fn read(&mut self, wanted: usize) -> Result<Events, Error> {
        let limit = page_size(wanted, PAGE_LIMIT_MAX);
        let query = GetHistory { key: self.key.clone(), after: self.after, limit };
        let mut page = self.kv.ask(Respondent::Leader, &query, 0, None).await?.found;
        if let Some(until) = self.until {
            // The store answers with what it retains, which would leave a gap.
            if page.events.first().is_none_or(|first| first.revision > self.after + 1) {
                return Err(Failure::Compacted { first: self.kv.state().await?.first }.into());
            }
            page.events.retain(|event| event.revision <= until);
            page.next = page.next.min(Position::after(until));
            page.revision = until;
        }
        self.kv = self.kv.of_revision(page.revision.into());
        self.after = page.next.revision.saturating_sub(1);
        self.until = Some(page.revision);
        Ok(page)
    }
}

fn has_more(page: &Events) -> bool {
    page.next.revision <= page.revision
}
