//! Shell: Reads of single keys and of ranges, at the current or an earlier revision.

use bytes::Bytes;
use zmesh_base::{NodeId, erased};
use zmesh_commands::internals::*;
use zmesh_commands::kv::command::Annotations;
use zmesh_commands::kv::command::replies::Lookup;
use zmesh_commands::kv::table::{GetEntry, ListKeys};
use zmesh_commands::kv::{
    Attributes, Entry, Failure, KeyRange, Kind, PAGE_BYTES_MAX, Page, Selection,
};
use zmesh_mesh::internals::*;

use super::requests::{Respondent, StoreAnswer};
use super::{Kv, Revision, Task};
use crate::kv::error::Error;

/// A read of one key, created by [`Kv::get`]. Await it to run it.
///
/// # Errors
///
/// [`Error`]; a read has no side effects. [`Failure::Compacted`](super::super::Failure::Compacted)
/// if the revision was compacted; [`Failure::Behind`](super::super::Failure::Behind) if the store
/// has not reached the revision, or the replica does not reach it within the timeout.
/// [`Failure::WrongType`] if the key holds a collection.
#[derive(Clone, Debug)]
#[must_use = "nothing is read unless it is awaited"]
pub struct Get {
    kv: Kv,
    key: Bytes,
    revision: u64,
    at_least: Option<u64>,
    replica: Option<NodeId>,
}

/// The result of a stale read from one replica.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Stale {
    /// The key's entry on that replica.
    pub entry: Option<Entry>,
    /// The replica's applied index.
    pub index: u64,
}

/// A key listing, created by [`Kv::list`]. Await it for all keys at one revision, or iterate over
/// its [pages](Self::pages) to hold few of them at a time.
///
/// A collection is listed as one entry, whose value is a description such as `(hash of length 3)`.
/// [`with_attributes`](Self::with_attributes) tells it apart from a string.
///
/// # Errors
///
/// As [`Get`]. A large listing takes several requests, each with the full timeout, and fails with
/// [`Failure::Compacted`] if its revision leaves the history meanwhile.
///
/// # Examples
///
/// ```
/// # async fn example(kv: zmesh::kv::Kv) -> Result<(), zmesh::kv::Error> {
/// use zmesh::kv::KeyRange;
///
/// let all = kv.list(KeyRange::prefix("config/")).await?.entries;
///
/// let mut pages = kv.list(KeyRange::prefix("jobs/")).pages();
/// while let Some(page) = pages.next().await? {
///     println!("{} keys as they were at {}", page.entries.len(), page.revision);
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use = "nothing is read unless it is awaited"]
pub struct List {
    kv: Kv,
    selection: Selection,
}

/// The pages of a listing, all read at the same revision as the first page.
#[derive(Clone, Debug)]
pub struct Pages {
    kv: Kv,
    /// The next page to read; `None` after the last.
    selection: Option<Selection>,
    /// The log time of the first page, which decides what has expired.
    as_of: u64,
    /// The number of keys that the caller still wants.
    wanted: u64,
}

impl Get {
    pub(super) fn new(kv: &Kv, key: Bytes) -> Self {
        Self { kv: kv.clone(), key, revision: 0, at_least: None, replica: None }
    }

    /// Reads the key as it was at this revision: a number, or a [`Revision`].
    pub fn at(mut self, revision: impl Into<Revision>) -> Self {
        let revision = revision.into();
        self.kv = self.kv.of_revision(revision);
        self.revision = revision.number;
        self
    }

    /// Reads from any replica that has reached this revision, waiting up to the timeout for it to
    /// catch up. This gives read-your-writes consistency, but may miss other clients' writes.
    pub fn at_least(mut self, revision: impl Into<Revision>) -> Self {
        let revision = revision.into();
        self.kv = self.kv.of_revision(revision);
        self.at_least = Some(revision.number);
        self
    }

    /// Reads from this replica. Applies only together with [`at_least`](Self::at_least).
    pub fn on(mut self, replica: &NodeId) -> Self {
        self.replica = Some(replica.clone());
        self
    }

    /// Reads the key with its type and expiry. The value of a collection is a description, as in a
    /// [`List`].
    ///
    /// # Errors
    ///
    /// As [`Get`], except that a collection is not an error.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    #[erased]
    pub async fn with_attributes(self) -> Result<Option<(Entry, Attributes)>, Error> {
        let Self { kv, key, revision, at_least, replica } = self;
        let respondent =
            at_least.map_or(Respondent::Leader, |_| Respondent::Waiting(replica.as_ref()));
        Ok(kv.entry(kv.ask(respondent, &GetEntry { key, revision }, 0, at_least).await?))
    }

    async fn run(self) -> Result<Option<Entry>, Error> {
        value(self.with_attributes().await?)
    }
}

impl IntoFuture for Get {
    type Output = Result<Option<Entry>, Error>;
    type IntoFuture = Task<Option<Entry>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

impl List {
    pub(super) fn new(kv: &Kv, range: KeyRange) -> Self {
        Self { kv: kv.clone(), selection: Selection::of(range) }
    }

    /// Returns only the first `keys`; [`Page::next`] tells whether more follow. With
    /// [`pages`](Self::pages), it limits each page instead.
    pub fn limit(mut self, keys: u32) -> Self {
        self.selection.limit = keys;
        self
    }

    /// Asks for one page of at most so many bytes, and of at most 1 MiB. Its first entry may be
    /// larger. With [`pages`](Self::pages), it limits each page.
    pub fn bytes_max(mut self, bytes: u32) -> Self {
        self.selection.bytes_max = bytes.min(PAGE_BYTES_MAX);
        self
    }

    /// Returns the keys without their values.
    pub fn keys_only(mut self) -> Self {
        self.selection.keys_only = true;
        self
    }

    /// Returns the keys in reverse order.
    pub fn reverse(mut self) -> Self {
        self.selection.is_reverse = true;
        self
    }

    /// Lists the keys as they were at this revision: a number, or a [`Revision`].
    pub fn at(mut self, revision: impl Into<Revision>) -> Self {
        let revision = revision.into();
        self.kv = self.kv.of_revision(revision);
        self.selection.revision = revision.number;
        self
    }

    /// Returns only the [number of matches](Page::matched).
    pub(super) fn count_only(mut self) -> Self {
        self.selection.count_only = true;
        self
    }

    /// Iterates over all pages, each read at the same revision as the first page. A page has up to
    /// 10,000 keys and 1 MiB, and may be empty.
    pub fn pages(self) -> Pages {
        Pages { kv: self.kv, selection: Some(self.selection), as_of: 0, wanted: u64::MAX }
    }

    /// Reads the keys with their types and expiries.
    ///
    /// # Errors
    ///
    /// As [`List`].
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    #[erased]
    pub async fn with_attributes(self) -> Result<(Page, Vec<Attributes>), Error> {
        let is_page = self.selection.is_page();
        let limit = self.selection.limit.max(1);
        let mut pages = self.pages().up_to(limit.into());
        let (mut all, mut attributes) = pages.read().await?.unwrap_or_default();
        while !is_page && let Some((page, more)) = pages.read().await? {
            all.matched += page.matched;
            all.next = page.next;
            all.entries.extend(page.entries);
            attributes.extend(more);
        }
        Ok((all, attributes))
    }

    async fn run(self) -> Result<Page, Error> {
        Ok(self.with_attributes().await?.0)
    }
}

impl IntoFuture for List {
    type Output = Result<Page, Error>;
    type IntoFuture = Task<Page>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

impl Pages {
    /// Ends the pages after this many keys in all.
    #[must_use]
    pub fn up_to(self, keys: u64) -> Self {
        Self { wanted: keys, ..self }
    }

    /// Reads the next page, or returns `None` after the last.
    ///
    /// # Errors
    ///
    /// As [`Get`]. [`Failure::Compacted`](super::super::Failure::Compacted) if the first page's
    /// revision has since been compacted.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not skip a page.
    #[erased]
    pub async fn next(&mut self) -> Result<Option<Page>, Error> {
        Ok(self.next_with_attributes().await?.map(|(page, _)| page))
    }

    /// Like [`next`](Self::next), with the type and expiry of each entry.
    ///
    /// # Errors
    ///
    /// As [`next`](Self::next).
    ///
    /// # Cancel safety
    ///
    /// As [`next`](Self::next).
    pub async fn next_with_attributes(&mut self) -> Result<Option<(Page, Vec<Attributes>)>, Error> {
        if self.selection.is_some() {
            self.kv = self.kv.pinned().await?;
        }
        self.read().await
    }

    async fn read(&mut self) -> Result<Option<(Page, Vec<Attributes>)>, Error> {
        let Some(selection) = self.selection.as_ref().filter(|_| self.wanted > 0) else {
            return Ok(None);
        };
        let limit = selection.limit.min(self.wanted.try_into().unwrap_or(u32::MAX));
        let query = ListKeys { selection: Selection { limit, ..selection.clone() } };
        let answer = self.kv.ask(Respondent::Leader, &query, self.as_of, None).await?;
        if selection.revision == 0 {
            self.as_of = answer.annotations.time.now;
        }
        let (page, attributes) = self.kv.page(answer);
        self.wanted = self.wanted.saturating_sub(page.entries.len() as u64);
        // All pages share a revision, which is valid in one cluster only.
        self.kv = self.kv.of_revision(page.revision.into());
        self.selection = page.next.as_ref().map(|next| Selection {
            revision: page.revision,
            range: selection.range.starting_at(next, selection.is_reverse),
            ..selection.clone()
        });
        Ok(Some((page, attributes)))
    }
}

impl Kv {
    pub(super) fn entry(&self, answer: StoreAnswer<Lookup>) -> Option<(Entry, Attributes)> {
        let Lookup::Found { entry, .. } = answer.found else { return None };
        if answer.annotations.entries.is_empty() {
            return Some((entry, Attributes::default()));
        }
        Some((entry, self.attributes(&answer.annotations, 1)[0]))
    }

    pub(super) fn page(&self, answer: StoreAnswer<Page>) -> (Page, Vec<Attributes>) {
        let attributes = self.attributes(&answer.annotations, answer.found.entries.len());
        (answer.found, attributes)
    }

    fn attributes(&self, annotations: &Annotations, count: usize) -> Vec<Attributes> {
        annotations.attributes(count, || self.client.node().wall().unix_ms())
    }
}

/// Returns the entry of a string, and rejects a collection.
pub(super) fn value(found: Option<(Entry, Attributes)>) -> Result<Option<Entry>, Error> {
    match found {
        Some((_, Attributes { kind, .. })) if kind != Kind::String => {
            Err(Failure::WrongType { kind }.into())
        }
        found => Ok(found.map(|(entry, _)| entry)),
    }
}
