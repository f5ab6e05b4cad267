//! Shell: Reads of several keys at one revision.
//!
//! A response holds one page, and the remaining keys are then read at the revision and the time of
//! the first page.

use bytes::Bytes;
use serde::de::DeserializeOwned;
use zmesh_base::{NodeId, erased};
use zmesh_commands::kv::command::replies::Lookup;
use zmesh_commands::kv::table::{GetEntries, GetEntry, KEYS_MAX};
use zmesh_commands::kv::{Attributes, Entry, Kind, Page};
use zmesh_protocol::codec::Row;

use super::requests::{Respondent, decode, unexpected_answer};
use super::{Kv, Revision, Task};
use crate::kv::error::Error;

/// A read of several keys, created by [`Kv::get_many`]. Await it to run it.
///
/// # Errors
///
/// As [`Get`](super::Get). An error fails the whole read, for example a key that is invalid or
/// that the caller may not read.
///
/// - [`Error::BatchTooLarge`]: there are more than 10,000 keys.
/// - [`Error::Collection`]: a key holds a collection.
#[derive(Clone, Debug)]
#[must_use = "nothing is read unless it is awaited"]
pub struct GetMany {
    kv: Kv,
    keys: Vec<Bytes>,
    revision: u64,
    /// The log time that decides what has expired at `revision`.
    as_of: u64,
    at_least: Option<u64>,
    replica: Option<NodeId>,
    is_stale: bool,
}

/// The results for the first keys of a request.
struct KeysRead {
    revision: u64,
    /// The log time of the response, or 0 if it has none.
    time: u64,
    found: Vec<Option<(Entry, Attributes)>>,
}

impl Kv {
    /// Reads up to 10,000 keys at one revision, with the guarantees of [`get`](Self::get). Yields
    /// one result per key in the same order, which is `None` if the key does not exist. A key may
    /// be given more than once.
    ///
    /// It takes one request per MiB of results, and each request has its own timeout.
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn example(kv: zmesh::kv::Kv) -> Result<(), zmesh::kv::Error> {
    /// kv.set("colour", "green").await?;
    /// let found = kv.get_many(["colour", "missing"]).await?;
    /// assert!(found[0].is_some() && found[1].is_none());
    /// # Ok(()) }
    /// ```
    pub fn get_many(&self, keys: impl IntoIterator<Item = impl Into<Bytes>>) -> GetMany {
        GetMany {
            kv: self.clone(),
            keys: keys.into_iter().map(Into::into).collect(),
            revision: 0,
            as_of: 0,
            at_least: None,
            replica: None,
            is_stale: false,
        }
    }
}

impl GetMany {
    /// Reads the keys as they were at this revision: a number, or a [`Revision`].
    pub fn at(mut self, revision: impl Into<Revision>) -> Self {
        let revision = revision.into();
        self.kv = self.kv.of_revision(revision);
        self.revision = revision.number;
        self
    }

    /// Reads from any replica that has reached this revision, like
    /// [`Get::at_least`](super::Get::at_least).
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

    /// Reads whatever this replica has applied, like [`Kv::get_stale`]. It never waits for the
    /// replica to catch up.
    pub fn stale(mut self, replica: &NodeId) -> Self {
        self.replica = Some(replica.clone());
        self.is_stale = true;
        self
    }

    /// Runs the read and decodes each value as JSON.
    ///
    /// # Errors
    ///
    /// As [`GetMany`], and [`Error::Payload`] if a value is not a `T`.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn decode<T: DeserializeOwned>(self) -> Result<Vec<Option<T>>, Error> {
        let decode = |entry: &Option<Entry>| entry.as_ref().map(Entry::decode::<T>).transpose();
        Ok(self.await?.iter().map(decode).collect::<Result<_, _>>()?)
    }

    /// Reads the keys with their types and expiries. The value of a collection is a description, as
    /// in a [`List`](super::List).
    ///
    /// # Errors
    ///
    /// As [`GetMany`], except that a collection is not an error.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    #[erased]
    pub async fn with_attributes(mut self) -> Result<Vec<Option<(Entry, Attributes)>>, Error> {
        let count = self.keys.len();
        if count > KEYS_MAX {
            return Err(Error::BatchTooLarge { keys: count, keys_max: KEYS_MAX });
        }
        let mut found = Vec::with_capacity(count);
        while found.len() < count {
            let keys = &self.keys[found.len()..];
            // The query for several keys cannot read rows.
            let part = if self.kv.sees_rows {
                self.read_one(keys[0].clone()).await?
            } else {
                self.read_page(keys).await?
            };
            found.extend(part.found);
            if part.revision == 0 {
                // The store is empty, and a query for this revision would read the current one.
                found.resize(count, None);
            } else if found.len() < count {
                self.stay_at(part.revision, part.time);
            }
        }
        Ok(found)
    }

    async fn run(self) -> Result<Vec<Option<Entry>>, Error> {
        let string = |(entry, Attributes { kind, .. }): (Entry, Attributes)| {
            if kind == Kind::String {
                Ok(entry)
            } else {
                Err(Error::Collection { key: entry.key, kind })
            }
        };
        self.with_attributes().await?.into_iter().map(|it| it.map(string).transpose()).collect()
    }

    /// Makes further requests read the state that the first one has read, in the same cluster.
    fn stay_at(&mut self, revision: u64, time: u64) {
        if self.revision == 0 {
            self.revision = revision;
            self.as_of = time;
        }
        self.at_least = self.at_least.map(|least| least.max(self.revision));
        self.kv = self.kv.of_revision(self.revision.into());
    }

    fn respondent(&self) -> Respondent<'_> {
        match (&self.replica, self.at_least) {
            (Some(replica), _) if self.is_stale => Respondent::Stale(replica),
            (replica, Some(_)) => Respondent::Waiting(replica.as_ref()),
            (_, None) => Respondent::Leader,
        }
    }

    async fn read_page(&self, keys: &[Bytes]) -> Result<KeysRead, Error> {
        let as_of = self.as_of;
        let at_least = self.at_least.unwrap_or(0);
        let revision = self.revision;
        let query = GetEntries { as_of, at_least, revision, keys: keys.to_vec() }.request()?;
        let (node, applied) = self.kv.send(self.respondent(), query).await?;
        let answer = decode::<GetEntries>(node.clone(), applied)?;
        let time = answer.annotations.time.now;
        let (page, attributes) = self.kv.page(answer);
        let revision = page.revision;
        let found = align(keys, page, attributes).ok_or_else(|| unexpected_answer(node))?;
        Ok(KeysRead { revision, time, found })
    }

    async fn read_one(&self, key: Bytes) -> Result<KeysRead, Error> {
        let query = GetEntry { key, revision: self.revision };
        let answer = self.kv.ask(self.respondent(), &query, 0, self.at_least).await?;
        let (Lookup::Absent { revision } | Lookup::Found { revision, .. }) = answer.found;
        Ok(KeysRead { revision, time: 0, found: vec![self.kv.entry(answer)] })
    }
}

impl IntoFuture for GetMany {
    type Output = Result<Vec<Option<Entry>>, Error>;
    type IntoFuture = Task<Vec<Option<Entry>>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

/// Returns a result for each key up to the end of the page, or `None` if the page does not match
/// the keys.
fn align(
    keys: &[Bytes],
    page: Page,
    attributes: Vec<Attributes>,
) -> Option<Vec<Option<(Entry, Attributes)>>> {
    let mut entries = page.entries.into_iter().zip(attributes).peekable();
    let mut found = Vec::with_capacity(keys.len());
    for key in keys {
        if entries.peek().is_none() && page.next.as_ref() == Some(key) {
            break;
        }
        found.push(entries.next_if(|(entry, _)| entry.key == *key));
    }
    let is_complete = found.len() == keys.len();
    let is_valid = entries.peek().is_none() && is_complete == page.next.is_none();
    (is_valid && !found.is_empty()).then_some(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each character is a key, and a missing key is shown as `-`.
    fn aligned(keys: &str, entries: &str, next: &str) -> Option<String> {
        let split = |text: &str| Vec::from_iter(text.bytes().map(|key| Bytes::from(vec![key])));
        let entry = |key| Entry {
            key,
            value: Bytes::new(),
            revision: 1,
            created: 1,
            version: 1,
            lease: None,
        };
        let entries = Vec::from_iter(split(entries).into_iter().map(entry));
        let attributes = vec![Attributes::default(); entries.len()];
        let page = Page { next: split(next).pop(), entries, ..Page::default() };
        let found = align(&split(keys), page, attributes)?;
        Some(found.iter().map(|it| it.as_ref().map_or('-', |it| it.0.key[0].into())).collect())
    }

    #[test]
    fn page_yields_a_result_for_each_key_before_its_next_one() {
        assert_eq!(aligned("xy", "", "").unwrap(), "--");
        assert_eq!(aligned("bxabx", "bab", "").unwrap(), "b-ab-");
        assert_eq!(aligned("axbc", "a", "b").unwrap(), "a-");
        assert_eq!(aligned("aaxaa", "aa", "a").unwrap(), "aa-");
    }

    /// Otherwise keys would be reported as missing, or the read would never end.
    #[test]
    fn page_that_does_not_match_the_keys_is_rejected() {
        assert_eq!(aligned("ab", "ba", ""), None);
        assert_eq!(aligned("ab", "a", "c"), None);
        assert_eq!(aligned("ab", "", "a"), None);
    }
}
