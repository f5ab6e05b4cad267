//! Shell: The *note* that the target stores for each mirrored key: the key's revision in the
//! source, and the TTL of its lease if it has one.
//!
//! ```text
//! _mirror-revision/KEY    812@CLUSTER
//! _mirror-revision/KEY    812@CLUSTER ttl=4000      milliseconds
//! ```
//!
//! Invariant: a note is written in the same edit as its key, and is valid only while both have the
//! same revision.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use zmesh_base::erased;
use zmesh_commands::internals::*;
use zmesh_store::rows::{REVISIONS, STEM_BYTES, TTL, note_name};

use super::standby_groups::state_of;
use crate::cuts::note::StandbyNote;
use crate::kv::command::edit::Step;
use crate::kv::command::{DATABASES, RESERVED};
use crate::kv::whole::{Key, KeyContent, KeyRows, PinnedView, concurrently};
use crate::kv::{
    Condition, Entry, Error, Failure, KEY_BYTES_MAX, KeyRange, Kind, Kv, LEASE_TTL_MIN, Operation,
    PAGE_BYTES_MAX, Revision,
};

/// How many leases are read at a time, and how many are remembered.
const LEASES_PER_PAGE: u32 = 256;
const LEASES_KEPT_MAX: usize = 1 << 17;

/// The TTLs of a cluster's leases, which never change.
#[derive(Debug)]
pub(super) struct LeaseTtls {
    kv: Kv,
    ttls: BTreeMap<u64, Duration>,
    /// The revision and TTL in each note that the cluster has, by name. It has notes if it is a
    /// mirror itself.
    noted: BTreeMap<Bytes, (u64, Duration)>,
}

impl LeaseTtls {
    pub(super) fn new(kv: &Kv) -> Self {
        Self { kv: kv.clone(), ttls: BTreeMap::new(), noted: BTreeMap::new() }
    }

    /// Reads the notes of all keys with a prefix, for [`ttl_of`](Self::ttl_of).
    pub(super) async fn read_all_notes(
        &mut self,
        view: &PinnedView,
        prefix: &str,
    ) -> Result<(), Error> {
        self.noted.clear();
        let mut found = view.keys(&notes(prefix.as_bytes())).without_elements();
        while let Some(note) = found.next().await? {
            self.remember(&note);
        }
        Ok(())
    }

    /// Like `read_all_notes`, but reads only the notes of these keys.
    pub(super) async fn read_notes(
        &mut self,
        view: &PinnedView,
        keys: &[Bytes],
    ) -> Result<(), Error> {
        self.noted.clear();
        let names: BTreeMap<_, _> =
            keys.iter().map(|key| (note_name(key), KeyRows::default())).collect();
        let found = view.find(names).await?;
        for note in found.into_iter().filter_map(|(_, note)| note) {
            self.remember(&note);
        }
        Ok(())
    }

    fn remember(&mut self, note: &Key) {
        if let KeyContent::String(text) = &note.value
            && let Some((_, Some(ttl))) = parse(text)
        {
            self.noted.insert(Bytes::copy_from_slice(&note.name), (note.revision, ttl));
        }
    }

    /// Returns the TTL of the lease that a key has here, or in the cluster that it was copied from.
    pub(super) async fn ttl_of(&mut self, key: &Key) -> Result<Option<Duration>, Error> {
        let noted = self.noted.get(&note_name(&key.name)).copied();
        let noted = noted.filter(|(revision, _)| *revision == key.revision).map(|(_, ttl)| ttl);
        Ok(self.ttl(key.lease).await?.or(noted))
    }

    /// Returns the TTL of a key's lease. A lease that has ended has the shortest possible one.
    pub(super) async fn ttl(&mut self, lease: Option<u64>) -> Result<Option<Duration>, Error> {
        let Some(id) = lease else { return Ok(None) };
        if !self.ttls.contains_key(&id) {
            if self.ttls.len() > LEASES_KEPT_MAX {
                self.ttls.clear();
            }
            let page = self.kv.leases(id.saturating_sub(1), LEASES_PER_PAGE).await?;
            self.ttls.extend(page.iter().map(|lease| (lease.id, lease.ttl)));
        }
        Ok(Some(*self.ttls.entry(id).or_insert(LEASE_TTL_MIN)))
    }
}

/// The step that writes the note of a key.
pub(super) fn note(key: &[u8], revision: Revision, ttl: Option<Duration>) -> Step {
    let ttl = ttl.map(|ttl| format!("{TTL}{}", ttl.as_millis())).unwrap_or_default();
    Step::Operation(Operation::set(note_name(key), format!("{revision}{ttl}")))
}

/// The steps that delete a key and its note.
pub(super) fn clear(key: &Bytes) -> Vec<Step> {
    [note_name(key), key.clone()].map(|name| Step::Operation(Operation::clear(name))).into()
}

/// The range of the notes of the keys with a prefix.
fn notes(prefix: &[u8]) -> KeyRange {
    KeyRange::prefix([REVISIONS, &prefix[..prefix.len().min(STEM_BYTES)]].concat())
}

fn parse(note: &[u8]) -> Option<(Revision, Option<Duration>)> {
    let text = str::from_utf8(note).ok()?;
    let (revision, ttl) = text.split_once(TTL).unwrap_or((text, ""));
    Some((revision.parse().ok()?, ttl.parse().ok().map(Duration::from_millis)))
}

/// Reads a key from a mirror's target, with the value's revision in the source if it is a copy.
///
/// A program can thus read from a nearby cluster and write to the source [if the key is
/// unchanged](crate::kv::Set::if_revision).
///
/// # Errors
///
/// Returns an [`Error`] if the store cannot be read, with [`Failure::WrongType`] if the key holds a
/// collection. The call has no effect.
///
/// # Cancel safety
///
/// Dropping the future has no effect.
pub async fn get(
    target: &Kv,
    key: impl Into<Bytes>,
) -> Result<Option<(Entry, Option<Revision>)>, Error> {
    let (page, attributes) = target.list(KeyRange::key(key)).with_attributes().await?;
    let Some(entry) = page.entries.into_iter().next() else { return Ok(None) };
    if let Some(kind) = attributes.first().map(|it| it.kind).filter(|it| *it != Kind::String) {
        return Err(Failure::WrongType { kind }.into());
    }
    let note = target.get(note_name(&entry.key)).at(page.revision).await?;
    let note = note.filter(|note| note.revision == entry.revision);
    if let Some(note) = note {
        return Ok(Some((entry, parse(&note.value).map(|it| it.0))));
    }
    // The keys of a standby have the revisions of its source.
    let standby = Some(state_of(target).await?).filter(|it| it.phase.is_standby());
    let position = standby.and_then(|it| StandbyNote::of(&it.note).position());
    let revision = position.map(|it| Revision { number: entry.revision, ..it });
    Ok(Some((entry, revision)))
}

/// Makes the keys with a prefix that had a lease in the source expire after its TTL, unless they
/// were written since they were copied. Returns their number.
pub(super) async fn expire_leased(target: &Kv, prefix: &str) -> Result<u64, Error> {
    let mut range = notes(prefix.as_bytes());
    let mut count = 0;
    loop {
        let page = target.list(range.clone()).bytes_max(PAGE_BYTES_MAX).await?;
        let leased = page.entries.into_iter().filter_map(|note| {
            let ttl = parse(&note.value)?.1?;
            Some(expire(target.clone(), note, ttl))
        });
        let leased: Vec<_> = leased.collect();
        count += concurrently(leased).await?.into_iter().map(u64::from).sum::<u64>();
        let Some(next) = page.next else { return Ok(count) };
        range = range.starting_at(&next, false);
    }
}

/// Makes the key of a note expire, and deletes the note. Returns whether the note was valid.
#[erased]
async fn expire(target: Kv, note: Entry, ttl: Duration) -> Result<bool, Error> {
    let name = note.key.slice(REVISIONS.len()..);
    let range = if note.key.len() == KEY_BYTES_MAX {
        KeyRange::prefix(name.slice(..STEM_BYTES))
    } else {
        KeyRange::key(name)
    };
    let mut pages = target.list(range).pages();
    while let Some((page, attributes)) = pages.next_with_attributes().await? {
        let is_noted = |it: &Entry| it.revision == note.revision && note_name(&it.key) == note.key;
        let Some(at) = page.entries.iter().position(is_noted) else { continue };
        let Entry { key, revision, .. } = page.entries[at].clone();
        let txn = target.txn().when(Condition::revision(key.clone(), revision));
        let txn = txn.then(Operation::clear(note.key.clone()));
        let txn = if attributes[at].ttl.is_some_and(|left| left < ttl) {
            txn
        } else {
            txn.then_expire(key, Some(ttl))
        };
        return Ok(txn.await?.unmet.is_none());
    }
    Ok(false)
}

/// Deletes the notes of the keys with a prefix.
pub(super) async fn forget(target: &Kv, prefix: &[u8]) -> Result<(), Error> {
    clear_range(target, &notes(prefix)).await
}

/// Deletes the notes of internal rows.
pub(super) async fn forget_rows(target: &Kv) -> Result<(), Error> {
    clear_range(target, &KeyRange::between(note_name(RESERVED), note_name(DATABASES))).await
}

/// Deletes a range of any size in steps, so that other writes and watches keep up.
pub(super) async fn clear_range(target: &Kv, range: &KeyRange) -> Result<(), Error> {
    const STEP_KEYS: u32 = 4_096;
    loop {
        let next = target.list(range.clone()).keys_only().limit(STEP_KEYS).await?.next;
        let end = next.clone().unwrap_or_else(|| range.end.clone());
        let step = KeyRange::between(range.start.clone(), end);
        target.txn().then(Operation::ClearRange { range: step }).await?;
        if next.is_none() {
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_key_has_its_own_note_within_the_range_of_its_prefix() {
        let long = |last| [vec![b'k'; KEY_BYTES_MAX - 1], vec![last]].concat();
        let [one, other] = [long(1), long(2)].map(|key| note_name(&key));
        assert!(one != other && one.len() == KEY_BYTES_MAX);
        assert!(notes(b"k").contains(&one) && notes(&long(1)).contains(&one));
    }

    #[test]
    fn note_is_read_with_and_without_a_ttl() {
        assert_eq!(parse(b"7"), Some((7.into(), None)));
        assert_eq!(parse(b"7 ttl=4000"), Some((7.into(), Some(Duration::from_secs(4)))));
    }
}
