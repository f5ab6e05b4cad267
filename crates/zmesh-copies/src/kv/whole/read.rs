//! Shell: Reads whole keys from the rows of one revision.
//!
//! Small collections are read ahead concurrently, and large ones page by page, so neither the
//! number of keys nor the size of one determines how much memory is used.

use std::any::Any;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{OnceCell, oneshot};
use tokio::task::{JoinHandle, JoinSet};
use zmesh_base::erased;
use zmesh_base::future::{BoxFuture, boxed};
use zmesh_client::internals::*;
use zmesh_commands::internals::*;
use zmesh_mesh::internals::*;

use super::key::{
    ElementsCost, Key, KeyContent, KeyRows, StoredElement, Trims, collection_cost, string_cost,
};
use crate::kv::command::LogTime;
use crate::kv::layout::{
    ELEMENTS, HEADERS, Header, Row, TRIMS, element_row, header_row, header_rows, score_part,
    string_rows,
};
use crate::kv::{
    Entry, Error, InvalidCommand, KEY_BYTES_MAX, KeyRange, Kind, Kv, List, PAGE_BYTES_MAX, Page,
    Revision,
};

/// The maximum number of operations in flight.
const CONCURRENCY: usize = 32;
/// The maximum number of keys that are read ahead, and the size of each one's first page.
const AHEAD_KEYS_MAX: usize = 256;
const AHEAD_BYTES_MAX: u32 = 64 << 10;
/// How many rows a lookup scans for each row that it wants, before it reads them one by one.
const SCANNED_PER_NAME: usize = 4;
/// The longest bound of a range that the store accepts.
const BOUND_BYTES_MAX: usize = KEY_BYTES_MAX + 1;
/// How often a pin checks whether it is due for renewal.
const PIN_INTERVAL: Duration = Duration::from_secs(10);
/// How long to wait for a pin's release. It expires anyway.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// The store at one revision.
#[derive(Clone, Debug)]
pub(crate) struct PinnedView {
    pub(super) rows: Kv,
    pub(crate) revision: Revision,
    /// Decides which keys have expired.
    pub(crate) time: LogTime,
    trims: Arc<OnceCell<Trims>>,
}

/// Keeps a view readable however many writes follow. Dropping it releases it in the background.
#[derive(Debug)]
pub(crate) struct Pin {
    stop: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

/// The keys of a range, in order.
#[derive(Debug)]
pub(crate) struct Keys {
    strings: Rows,
    headers: Rows,
    ahead: VecDeque<Key>,
    reads_elements: bool,
}

/// The elements of a collection, in the order of their parts. A sorted set's index rows are not
/// read, because long ones may differ only beyond the length of a range bound, which defeats
/// paging. Instead, each member is followed by an index entry that is derived from it.
#[derive(Debug)]
pub(crate) struct Elements {
    header: Header,
    rows: Rows,
    /// The entry in the score index for the member that was returned last.
    index: Option<StoredElement>,
}

/// The rows of some ranges, in order.
#[derive(Debug)]
pub(crate) struct Rows {
    view: PinnedView,
    /// What is still to be read.
    ranges: VecDeque<KeyRange>,
    page: VecDeque<Entry>,
}

impl PinnedView {
    /// Pins the current state.
    #[erased]
    pub(crate) async fn pinned(kv: &Kv) -> Result<(Self, Pin), Error> {
        let mut snapshot = kv.snapshot().await?;
        let view = Self::of_history(kv, snapshot.revision, snapshot.time);
        let (stop, mut stopped) = oneshot::channel();
        let task = kv.client().node().spawn(boxed(async move {
            while tokio::time::timeout(PIN_INTERVAL, &mut stopped).await.is_err() {
                snapshot.keep_alive().await;
            }
            snapshot.release().await;
        }));
        Ok((view, Pin { stop, task }))
    }

    /// Views a revision without pinning it. Reads succeed for as long as the store's history, or
    /// the history of a pinned state, has the revision.
    pub(crate) fn of_history(kv: &Kv, revision: Revision, time: LogTime) -> Self {
        Self { rows: kv.rows(), revision, time, trims: Arc::default() }
    }

    pub(crate) fn keys(&self, range: &KeyRange) -> Keys {
        let strings = self.rows(string_rows(range));
        let headers = self.headers(range);
        Keys { strings, headers, ahead: VecDeque::new(), reads_elements: true }
    }

    /// The header rows of the keys in a range.
    pub(crate) fn headers(&self, range: &KeyRange) -> Rows {
        self.rows([header_rows(range)])
    }

    /// The elements of a collection. A string has none.
    pub(crate) fn elements(&self, key: &Key) -> Elements {
        let KeyContent::Collection { header, first } = &key.value else {
            return Elements { header: Header::default(), rows: self.rows([]), index: None };
        };
        let mut rows = self.rows([element_rows(header)]);
        if let Some(first) = first {
            rows.accept(first.clone());
        }
        Elements { header: *header, rows, index: None }
    }

    /// Looks up keys by name, and reads only the rows that are not known yet.
    pub(crate) async fn find(
        &self,
        mut wanted: BTreeMap<Bytes, KeyRows>,
    ) -> Result<Vec<(Bytes, Option<Key>)>, Error> {
        let unknown = wanted.iter().filter(|(_, rows)| rows.header.is_none());
        let names: Vec<_> = unknown.map(|(name, _)| header_row(name)).collect();
        let mut found = self.rows_named(names).await?;
        let mut names = Vec::new();
        for (name, rows) in &mut wanted {
            rows.header.get_or_insert_with(|| found.remove(&header_row(name)));
            let is_collection = rows.decoded_header().is_some_and(|it| it.is_collection());
            if rows.string.is_none() && !is_collection {
                names.push(name.clone());
            }
        }
        let mut found = self.rows_named(names).await?;
        let key = |(name, mut rows): (Bytes, KeyRows)| {
            rows.string.get_or_insert_with(|| found.remove(&name));
            (name.clone(), rows.into_key(name, self.time))
        };
        Ok(wanted.into_iter().map(key).collect())
    }

    /// Reads the first page of each collection, concurrently.
    pub(crate) async fn read_ahead(&self, keys: Vec<&mut Key>) -> Result<(), Error> {
        let mut reads = Vec::new();
        let mut places = Vec::new();
        for key in keys {
            if let KeyContent::Collection { header, first } = &mut key.value {
                let list = self.list(element_rows(header)).bytes_max(AHEAD_BYTES_MAX);
                reads.push(list.into_future());
                places.push(first);
            }
        }
        let pages = concurrently(reads).await?;
        places.into_iter().zip(pages).for_each(|(place, page)| *place = Some(page));
        Ok(())
    }

    /// Whether the content of a key, its expiry time or its stream consumers were written after a
    /// revision.
    pub(crate) async fn is_written_after(&self, key: &Key, revision: u64) -> Result<bool, Error> {
        let mut is_written = key.written > revision;
        if let KeyContent::Collection { header, .. } = &key.value
            && header.kind == Kind::Stream
        {
            let of_groups =
                [b"c", b"g", b"p"].map(|it| KeyRange::prefix(element_row(header.id, it)));
            let mut rows = self.rows(of_groups);
            while !is_written && let Some(row) = rows.next().await? {
                is_written = row.revision > revision;
            }
        }
        Ok(is_written)
    }

    /// The bytes that a key counts against the store's limit.
    pub(crate) async fn cost(&self, key: &Key) -> Result<u64, Error> {
        if let KeyContent::String(value) = &key.value {
            return Ok(string_cost(key.name.len(), value.len(), key.expires_at.is_some()));
        }
        let mut elements = self.elements(key);
        let mut cost = ElementsCost::default();
        while let Some(element) = elements.next().await? {
            cost.add(&element);
        }
        let KeyContent::Collection { header, .. } = &key.value else { return Ok(0) };
        Ok(collection_cost(key.name.len()) + cost.total(header.kind))
    }

    /// Lists the rows in a range. A row's name may be longer than a bound, so the list may also have
    /// rows just outside the range.
    fn list(&self, KeyRange { mut start, mut end }: KeyRange) -> List {
        start.truncate(BOUND_BYTES_MAX);
        if end.len() > BOUND_BYTES_MAX {
            end = KeyRange::prefix(end.slice(..BOUND_BYTES_MAX)).end;
        }
        self.rows.list(KeyRange::between(start, end)).at(self.revision).bytes_max(PAGE_BYTES_MAX)
    }

    pub(crate) fn rows<const COUNT: usize>(&self, ranges: [KeyRange; COUNT]) -> Rows {
        // Revision 0 would select the current state, whereas a store at that revision is empty.
        let ranges = ranges.into_iter().filter(|it| !it.is_empty() && self.revision.number > 0);
        Rows { view: self.clone(), ranges: ranges.collect(), page: VecDeque::new() }
    }

    /// Reads the rows with these sorted names, and possibly others. One scan finds all of them if
    /// few other rows lie between them.
    #[erased]
    async fn rows_named(&self, mut names: Vec<Bytes>) -> Result<BTreeMap<Bytes, Entry>, Error> {
        let (Some(first), Some(last), 1..) = (names.first(), names.last(), self.revision.number)
        else {
            return Ok(BTreeMap::new());
        };
        let range = KeyRange::between(first.clone(), KeyRange::key(last.clone()).end);
        let limit = u32::try_from(names.len() * SCANNED_PER_NAME).unwrap_or(u32::MAX);
        let scanned = self.list(range).limit(limit).await?;
        names.retain(|name| scanned.next.as_ref().is_some_and(|next| name >= next));
        let read = |name| {
            let mut rows = self.rows([KeyRange::key(name)]);
            async move { rows.next().await }
        };
        let reads: Vec<_> = names.into_iter().map(read).collect();
        let rows = concurrently(reads).await?.into_iter().flatten().chain(scanned.entries);
        Ok(rows.map(|row| (row.key.clone(), row)).collect())
    }

    async fn trims(&self) -> Result<&Trims, Error> {
        if let Some(trims) = self.trims.get() {
            return Ok(trims);
        }
        let mut rows = self.rows([KeyRange::prefix(TRIMS)]);
        let mut trims = Trims::default();
        while let Some(row) = rows.next().await? {
            if let Row::Trim { id, start } = Row::of(&row.key) {
                trims.insert(id, start, &row.value);
            }
        }
        Ok(self.trims.get_or_init(|| std::future::ready(trims)).await)
    }
}

impl Pin {
    /// Releases the pin before the process may exit.
    pub(crate) async fn release(self) {
        drop(self.stop);
        let _late = tokio::time::timeout(RELEASE_TIMEOUT, self.task).await;
    }
}

impl Keys {
    /// Reads no elements ahead, for callers that need few or none of them.
    pub(crate) fn without_elements(self) -> Self {
        Self { reads_elements: false, ..self }
    }

    #[erased]
    pub(crate) async fn next(&mut self) -> Result<Option<Key>, Error> {
        if self.ahead.is_empty() {
            let mut bytes = 0;
            while self.ahead.len() < AHEAD_KEYS_MAX && bytes < PAGE_BYTES_MAX as usize {
                let Some(key) = self.merge().await? else { break };
                bytes += if let KeyContent::String(value) = &key.value { value.len() } else { 0 };
                self.ahead.push_back(key);
            }
            if self.reads_elements {
                self.strings.view.read_ahead(self.ahead.iter_mut().collect()).await?;
            }
        }
        Ok(self.ahead.pop_front())
    }

    /// Combines the next string row and the next header row.
    async fn merge(&mut self) -> Result<Option<Key>, Error> {
        loop {
            let string = self.strings.peek().await?.map(|row| row.key.clone());
            let header = self.headers.peek().await?.map(|row| row.key.slice(HEADERS.len()..));
            let Some(name) = string.iter().chain(&header).min().cloned() else { return Ok(None) };
            let take = |next: Option<Bytes>, rows: &mut Rows| {
                Some(next.filter(|next| *next == name).and_then(|_| rows.page.pop_front()))
            };
            let string = take(string, &mut self.strings);
            let header = take(header, &mut self.headers);
            if let Some(Some(row)) = &header {
                Header::decode(&row.value).map_err(|_| crate::undecodable(&row.key))?;
            }
            // The header of a staged collection has a reserved name.
            if name.is_empty() {
                tracing::warn!("the Redis key with the empty name is not copied: RENAME it first");
            } else if matches!(Row::of(&name), Row::String { .. })
                && let Some(key) =
                    (KeyRows { string, header }).into_key(name, self.strings.view.time)
            {
                return Ok(Some(key));
            }
        }
    }
}

impl Elements {
    #[erased]
    pub(crate) async fn next(&mut self) -> Result<Option<StoredElement>, Error> {
        if let Some(index) = self.index.take() {
            return Ok(Some(index));
        }
        while let Some(row) = self.rows.next().await? {
            let element = (row.key.slice(ELEMENTS.len() + size_of::<u64>()..), row.value);
            if !element.0.is_empty() && !self.rows.view.trims().await?.hide(&self.header, &element)
            {
                let is_scored = self.header.kind == Kind::SortedSet;
                let index = is_scored.then(|| score_part(&element.0, &element.1)).flatten();
                self.index = index.map(|part| (part.into(), Bytes::new()));
                return Ok(Some(element));
            }
        }
        Ok(None)
    }
}

impl Rows {
    #[erased]
    pub(crate) async fn next(&mut self) -> Result<Option<Entry>, Error> {
        self.peek().await?;
        Ok(self.page.pop_front())
    }

    async fn peek(&mut self) -> Result<Option<&Entry>, Error> {
        while self.page.is_empty() {
            let Some(range) = self.ranges.front().cloned() else { break };
            let page = self.view.list(range.clone()).await?;
            // More than a page of rows differ only beyond the length of a bound.
            let has_new = page.entries.iter().any(|row| range.contains(&row.key));
            if !has_new && page.next.as_ref().is_some_and(|next| *next <= range.start) {
                return Err(InvalidCommand::Key.into());
            }
            self.accept(page);
        }
        Ok(self.page.front())
    }

    /// Accepts the next page of the first range.
    fn accept(&mut self, page: Page) {
        let Some(range) = self.ranges.pop_front() else { return };
        self.page = page.entries.into_iter().filter(|row| range.contains(&row.key)).collect();
        // The name of a long row is cut off in `next`, which may then precede the rows of this page.
        let read = self.page.back().map(|last| KeyRange::key(last.key.clone()).end);
        if let Some(next) = page.next.map(|next| next.max(read.unwrap_or_default()))
            && range.contains(&next)
        {
            self.ranges.push_front(range.starting_at(&next, false));
        }
    }
}

fn element_rows(header: &Header) -> KeyRange {
    // Only the members are read, because a range that covers the score index makes the store look
    // for one.
    let part: &[u8] = if matches!(header.kind, Kind::Hash | Kind::Set | Kind::SortedSet) {
        b"m"
    } else if header.kind == Kind::List {
        b"l"
    } else {
        b""
    };
    KeyRange::prefix(element_row(header.id, part))
}

/// Runs operations with limited concurrency, and returns their results in order.
pub(crate) async fn concurrently<T: Send + 'static>(
    operations: Vec<impl Future<Output = Result<T, Error>> + Send + 'static>,
) -> Result<Vec<T>, Error> {
    let mut erased = Vec::new();
    for operation in operations {
        erased.push(boxed(async { Ok(Box::new(operation.await?) as AnyResult) }));
    }
    let results = run_concurrently(erased).await?.into_iter();
    Ok(results.map(|result| *result.downcast().expect("each operation returns a `T`")).collect())
}

/// A result of any type, so that the tasks and their order are compiled once.
type AnyResult = Box<dyn Any + Send>;

#[erased]
async fn run_concurrently(
    operations: Vec<BoxFuture<'static, Result<AnyResult, Error>>>,
) -> Result<Vec<AnyResult>, Error> {
    let mut waiting = operations.into_iter().enumerate();
    let mut running = JoinSet::new();
    let mut results = BTreeMap::new();
    loop {
        for (number, operation) in waiting.by_ref().take(CONCURRENCY - running.len()) {
            running.spawn(async move { (number, operation.await) });
        }
        match running.join_next().await {
            None => return Ok(results.into_values().collect()),
            Some(Ok((number, result))) => drop(results.insert(number, result?)),
            Some(Err(error)) => match error.try_into_panic() {
                Ok(panic) => std::panic::resume_unwind(panic),
                // The runtime is shutting down, and is about to drop this task too.
                Err(_) => std::future::pending().await,
            },
        }
    }
}
