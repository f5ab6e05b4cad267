//! The store's snapshot format. Equal stores produce equal bytes, and non-canonical input is
//! rejected.
//!
//! ```text
//! snapshot  version u8 | revision u64 | first u64 | limits u64, three times
//!           | from version 3: log time u64 | ahead u64 | eviction u64
//!           | from version 4: ceiling u64, twice
//!           | leases u64 | lease...
//!           | if bit 3 of the version is set: the scores
//!           | versions u64 | version...
//!           | if bit 7 of the version is set: bytes u64 | the access policy as JSON
//!           | if bit 5 of the version is set: the spool
//!           | if bit 4 of the version is set: the archive
//!           | in version 5: bytes u64 | the state of a standby
//! lease     id u64 | time to live in ms u64 | kept u64 | from version 3: deadline u64
//!           | if bit 6 of the version is set: owner u64
//! version   key bytes u32 | value bytes u32 | revision u64 | created u64 | version u64 | lease u64
//!           | key | value
//! scores    entries u64 | name... | changes u64 | (revision u64 | exists u32 | name)...
//! name      bytes u32 | row
//! archive   first u64 | spans u64 | span... | changes u64 | change...
//! span      name | name
//! change    ordinal u32 | has replaced u32 | version | if so: the replaced version
//! ```
//!
//! Versions are sorted by key and revision. A key's last version is its current value, or a
//! tombstone if its `version` is 0. The versions after `first` are the events, together with the
//! changes of the scores, newest first. Those are the entries of the score index without versions.
//! From feature level 8, the `version` of a string is [marked](crate::kv::command::ValueWriter).
//!
//! A store without a clock is written as version 2, so that its bytes are the same in every release.
//! Version 4 is for a store with a ceiling, and 5 for a standby. The limits are the configured ones.
//!
//! Pure. Allocations while reading are bounded by the input size.

use std::io::{self, BufWriter, Read, Write};
use std::iter::once;
use std::sync::Arc;
use std::time::Duration;

use zmesh_commands::internals::*;

use crate::codec::Wire;
use crate::copy::standby::StoreStandby;
use crate::cow::Map;
use crate::history::HistoryEvent;
use crate::history::archive::{Archive, ArchivedChange};
use crate::history::key_spans::{BOUND_BYTES_MAX, KeySpans};
use crate::index::StoreIndex;
use crate::kv::command::ceiling::Ceiling;
use crate::kv::command::{Eviction, KEY_BYTES_MAX, Limits, LogTime, Position, VALUE_BYTES_MAX};
use crate::leases::{LEASE_TTL_MAX, LEASE_TTL_MIN, LeaseTable, LeaseTerms};
use crate::mvcc::KeyStore;
use crate::redis::spool::Spool;
use crate::replica::{Image, InvalidSnapshot};
use crate::rows::key::Key;
use crate::rows::layout::{LONG_ROW_BYTES_MAX, is_score_row};
use crate::rows::version::{Version, VersionMetadata, VersionNumbers};
use crate::timers::ExpiryTimer;
use crate::{KvMachine, policy};

/// The versions of the format.
const UNTIMED: u8 = 2;
const TIMED: u8 = 3;
const CAPPED: u8 = 4;
const STANDBY: u8 = 5;
/// Added to the version if the store has an access policy.
const WITH_POLICY: u8 = 0x80;
/// Added to the version if a lease has an owner.
const WITH_OWNERS: u8 = 0x40;
/// Added to the version if the [spool](crate::redis::spool) has anything.
const WITH_SPOOL: u8 = 0x20;
/// Added to the version if the store has an [archive](crate::history::archive).
const WITH_ARCHIVE: u8 = 0x10;
/// Added to the version if the [score index](crate::rows::score_index) has entries without versions, or the
/// history has their changes.
const WITH_SCORES: u8 = 0x08;
/// The size of the pieces in which a snapshot is passed on. Most fields are tiny.
const BUFFER_BYTES: usize = 2_000;

/// Takes a snapshot that shares its data with the live store.
pub(crate) fn image(machine: &KvMachine) -> Image {
    let store = machine.store.clone();
    let leases = machine.leases.open.clone();
    let time = machine.time;
    let eviction = machine.index.eviction();
    let table = Some(Arc::clone(&machine.policy)).filter(|table| table.definition.revision > 0);
    let spool = Some(machine.spool.clone()).filter(|spool| !spool.is_empty());
    let flags = table.as_ref().map_or(0, |_| WITH_POLICY)
        | spool.as_ref().map_or(0, |_| WITH_SPOOL)
        | store.archive.as_ref().map_or(0, |_| WITH_ARCHIVE);
    let standby = machine.standby.clone();
    Box::new(move |out| {
        let out = &mut BufWriter::with_capacity(BUFFER_BYTES, out);
        write(&store, &leases, time, eviction, flags, out)?;
        table.iter().try_for_each(|table| policy::write(table, out))?;
        spool.iter().try_for_each(|spool| spool.write(out))?;
        store.archive.iter().try_for_each(|archive| write_archive(out, archive))?;
        if let Some(standby) = standby.map(|it| it.to_bytes()) {
            write_numbers(out, &[standby.len() as u64])?;
            out.write_all(&standby)?;
        }
        out.flush()
    })
}

fn write(
    store: &KeyStore,
    leases: &Map<u64, LeaseTerms>,
    time: LogTime,
    eviction: Eviction,
    flags: u8,
    out: &mut impl Write,
) -> io::Result<()> {
    let is_timed = time.now > 0;
    let uncapped = if is_timed { TIMED } else { UNTIMED };
    let has_owners = leases.values().any(|terms| terms.owner != 0);
    let entries = store.scores.entries.len() - store.scores.versioned;
    let changes = || store.events.newest().filter(|event| event.is_unversioned());
    let has_scores = entries > 0 || changes().next().is_some();
    let flags =
        flags | if has_owners { WITH_OWNERS } else { 0 } | if has_scores { WITH_SCORES } else { 0 };
    let version =
        if store.is_standby { STANDBY } else { store.ceiling.map_or(uncapped, |_| CAPPED) };
    out.write_all(&[version | flags])?;
    write_numbers(out, &[store.revision, store.first])?;
    write_numbers(out, &store.configured.numbers())?;
    if is_timed {
        write_numbers(out, &[time.now, time.ahead, eviction as u64])?;
    }
    if version >= CAPPED {
        write_numbers(out, &Ceiling::numbers(store.ceiling))?;
    }
    write_numbers(out, &[leases.len() as u64])?;
    for (id, terms) in leases.iter() {
        let ttl = u64::try_from(terms.ttl.as_millis()).unwrap_or(u64::MAX);
        write_numbers(out, &[*id, ttl, terms.kept, terms.deadline][..3 + usize::from(is_timed)])?;
        write_numbers(out, has_owners.then_some(terms.owner).as_slice())?;
    }
    if has_scores {
        write_numbers(out, &[entries as u64])?;
        store.unversioned().try_for_each(|row| write_name(out, row))?;
        write_numbers(out, &[changes().count() as u64])?;
        for event in changes() {
            write_numbers(out, &[event.revision()])?;
            out.write_all(&u32::from(!event.now.is_clear()).to_le_bytes())?;
            write_name(out, event.key())?;
        }
    }
    write_numbers(out, &[store.version_count()])?;
    store.try_for_each(|version| write_version(out, version))
}

fn write_archive(out: &mut impl Write, archive: &Archive) -> io::Result<()> {
    let spans = archive.redis_keys.spans();
    write_numbers(out, &[archive.first, spans.len() as u64])?;
    spans.as_flattened().iter().try_for_each(|bound| write_name(out, bound.bytes()))?;
    write_numbers(out, &[archive.len() as u64])?;
    archive.since(Position::after(0)).try_for_each(|ArchivedChange { event, ordinal }| {
        let head = [*ordinal, event.replaced().is_some().into()];
        out.write_all(head.map(u32::to_le_bytes).as_flattened())?;
        once(&event.now).chain(event.replaced()).try_for_each(|it| write_version(out, it))
    })
}

fn write_version(out: &mut impl Write, version: &Version) -> io::Result<()> {
    let VersionMetadata { revision, created, marked_version: number, lease, .. } = &**version;
    let bytes = |slice: &[u8]| u32::try_from(slice.len()).expect("keys and values are checked");
    let mut head = [0; 40];
    head[..4].copy_from_slice(&bytes(version.key()).to_le_bytes());
    head[4..8].copy_from_slice(&bytes(version.value()).to_le_bytes());
    for (place, number) in head[8..].chunks_exact_mut(8).zip([revision, created, number, lease]) {
        place.copy_from_slice(&number.to_le_bytes());
    }
    out.write_all(&head)?;
    out.write_all(version.key())?;
    out.write_all(version.value())
}

fn write_name(out: &mut impl Write, name: &[u8]) -> io::Result<()> {
    out.write_all(&u32::try_from(name.len()).expect("names are checked").to_le_bytes())?;
    out.write_all(name)
}

fn write_numbers(out: &mut impl Write, numbers: &[u64]) -> io::Result<()> {
    numbers.iter().try_for_each(|number| out.write_all(&number.to_le_bytes()))
}

/// Reads a whole snapshot.
pub(crate) fn read(input: &mut dyn Read) -> Result<KvMachine, InvalidSnapshot> {
    let mut format = [0];
    input.read_exact(&mut format)?;
    let has_policy = format[0] & WITH_POLICY != 0;
    let has_owners = format[0] & WITH_OWNERS != 0;
    let has_spool = format[0] & WITH_SPOOL != 0;
    let has_archive = format[0] & WITH_ARCHIVE != 0;
    let has_scores = format[0] & WITH_SCORES != 0;
    format[0] &= !(WITH_POLICY | WITH_OWNERS | WITH_SPOOL | WITH_ARCHIVE | WITH_SCORES);
    let is_timed = matches!(format, [TIMED | CAPPED | STANDBY]);
    if !is_timed && format != [UNTIMED] {
        return Err(InvalidSnapshot::new("unknown version"));
    }
    let revision = number(input)?;
    let first = number(input)?;
    let limits = Limits {
        bytes_max: number(input)?,
        history_changes_max: number(input)?,
        history_bytes_max: number(input)?,
    };
    let (time, eviction) = if is_timed { read_settings(input)? } else { Default::default() };
    let mut store = KeyStore::at(revision, first, limits);
    if format >= [CAPPED] {
        let ceiling = Ceiling::from_numbers([number(input)?, number(input)?]).ok().flatten();
        ensure(ceiling.is_some() || format == [STANDBY], "invalid ceiling")?;
        store.limit(limits, ceiling);
    }
    let leases = read_leases(input, is_timed, has_owners)?;
    let mut machine = KvMachine { store, leases, time, ..KvMachine::default() };
    ensure(first <= revision, "the oldest revision is after the latest")?;
    let scores = if has_scores { read_scores(input, &machine.store)? } else { Scores::default() };
    read_versions(input, &mut machine, scores.changes)?;
    for row in scores.entries {
        ensure(machine.store.restore_unversioned(row), "an entry of a score index has versions")?;
    }
    if has_policy {
        machine.policy = Arc::new(policy::read(input)?);
    }
    if has_spool {
        machine.spool = Spool::restore(input)?;
    }
    if has_archive {
        machine.store.archive = Some(read_archive(input, first)?);
    }
    if format == [STANDBY] {
        let count = usize::try_from(number(input)?).unwrap_or(usize::MAX);
        let standby = StoreStandby::from_bytes(bytes(input, count)?.into());
        machine.set_standby(Some(standby.map_err(|_| InvalidSnapshot::new("invalid standby"))?));
    }
    ensure(input.read(&mut [0])? == 0, "trailing bytes")?;
    machine.index = StoreIndex::of(&machine.store, eviction);
    for (id, terms) in machine.leases.open.iter().filter(|_| is_timed) {
        machine.index.timers.insert(terms.deadline, ExpiryTimer::Lease(*id));
    }
    Ok(machine)
}

fn read_settings(input: &mut dyn Read) -> Result<(LogTime, Eviction), InvalidSnapshot> {
    let time = LogTime { now: number(input)?, ahead: number(input)? };
    ensure((1..1 << 47).contains(&time.now), "invalid log time")?;
    let eviction = u8::try_from(number(input)?).ok().and_then(|it| Eviction::from_number(it).ok());
    Ok((time, eviction.ok_or_else(|| InvalidSnapshot::new("unknown eviction policy"))?))
}

fn read_leases(
    input: &mut dyn Read,
    is_timed: bool,
    has_owners: bool,
) -> Result<LeaseTable, InvalidSnapshot> {
    let mut leases = LeaseTable::default();
    for _ in 0..number(input)? {
        let id = number(input)?;
        let ttl = number(input)?;
        let kept = number(input)?;
        let ttl = Duration::from_millis(ttl);
        let deadline = if is_timed { number(input)? } else { 0 };
        let is_valid = (LEASE_TTL_MIN..=LEASE_TTL_MAX).contains(&ttl) && kept >= id && id > 0;
        let last = leases.open.iter().next_back().map_or(0, |(last, _)| *last);
        ensure(is_valid && id > last && is_timed == (deadline > 0), "invalid lease")?;
        let owner = if has_owners { number(input)? } else { 0 };
        leases.open.insert(id, LeaseTerms { owner, ttl, kept, deadline });
    }
    ensure(has_owners == leases.open.values().any(|it| it.owner != 0), "no lease has an owner")?;
    Ok(leases)
}

/// The entries of the score index that have no versions, and their changes, newest first.
#[derive(Default)]
struct Scores {
    entries: Vec<Key>,
    changes: Vec<HistoryEvent>,
}

fn read_scores(input: &mut dyn Read, store: &KeyStore) -> Result<Scores, InvalidSnapshot> {
    let mut entries = Vec::new();
    let mut changes = Vec::new();
    for _ in 0..number(input)? {
        entries.push(read_name(input, LONG_ROW_BYTES_MAX)?);
    }
    for _ in 0..number(input)? {
        let revision = number(input)?;
        let exists = short_number(input)?;
        let is_valid = exists < 2 && revision > store.first && revision <= store.revision;
        ensure(is_valid, "invalid change of a score index")?;
        let row = read_name(input, LONG_ROW_BYTES_MAX)?;
        changes.push(HistoryEvent::unversioned(row, exists == 1, revision));
    }
    let mut rows = entries.iter().map(Key::bytes).chain(changes.iter().map(HistoryEvent::key));
    let is_valid = rows.all(is_score_row)
        && !(entries.is_empty() && changes.is_empty())
        && entries.is_sorted_by(|one, next| one < next)
        && changes.is_sorted_by(|one, next| order(&one.now) > order(&next.now));
    ensure(is_valid, "invalid score index")?;
    Ok(Scores { entries, changes })
}

/// The place of a change in the history.
fn order(version: &Version) -> (u64, &[u8]) {
    (version.revision, version.key())
}

fn read_versions(
    input: &mut dyn Read,
    machine: &mut KvMachine,
    mut unversioned: Vec<HistoryEvent>,
) -> Result<(), InvalidSnapshot> {
    let mut last = None::<Version>;
    let mut changes = Vec::new();
    let is_timed = machine.time.now > 0;
    for _ in 0..number(input)? {
        let version =
            read_version(input, if is_timed { LONG_ROW_BYTES_MAX + 1 } else { KEY_BYTES_MAX })?;
        let store = &mut machine.store;
        ensure(version.revision <= store.revision, "a change is after the latest revision")?;
        let is_change = version.revision > store.first;
        ensure(is_change || !version.is_clear(), "a tombstone is before the oldest revision")?;
        if let Some(last) = last.replace(version.clone()) {
            let order = (last.key(), last.revision).cmp(&(version.key(), version.revision));
            ensure(order.is_lt(), "versions are not in order")?;
            if last.key() == version.key() {
                ensure(is_change, "a replaced version is before the oldest revision")?;
            } else {
                attach(&mut machine.leases, &last)?;
            }
        }
        if is_change { changes.push(version) } else { store.restore_base(version) }
    }
    last.map_or(Ok(()), |last| attach(&mut machine.leases, &last))?;
    // A stable sort keeps the changes of one revision in key order.
    changes.sort_by_key(|version| version.revision);
    for version in changes {
        while let Some(event) = unversioned.pop_if(|it| order(&it.now) < order(&version)) {
            machine.store.record(event);
        }
        ensure(machine.store.replay(version) || is_timed, "a tombstone has no previous version")?;
    }
    unversioned.into_iter().rev().for_each(|event| machine.store.record(event));
    Ok(())
}

/// Reads the archive of a store whose history starts at `end`.
fn read_archive(input: &mut dyn Read, end: u64) -> Result<Archive, InvalidSnapshot> {
    let first = number(input)?;
    let mut spans = Vec::new();
    ensure(first <= end, "the archive starts after the history")?;
    for _ in 0..number(input)? {
        spans.push([read_name(input, BOUND_BYTES_MAX)?, read_name(input, BOUND_BYTES_MAX)?]);
    }
    let spans =
        KeySpans::of(spans).ok_or_else(|| InvalidSnapshot::new("spans are not in order"))?;
    let mut archive = Archive::new(first, spans);
    let mut last = None;
    for _ in 0..number(input)? {
        let ordinal = short_number(input)?;
        let has_replaced = short_number(input)?;
        let now = read_version(input, LONG_ROW_BYTES_MAX)?;
        let before =
            (has_replaced > 0).then(|| read_version(input, LONG_ROW_BYTES_MAX)).transpose()?;
        let is_earlier =
            |it: &Version| it.key == now.key && it.revision < now.revision && !it.is_clear();
        let is_valid = has_replaced < 2
            && before.as_ref().is_none_or(is_earlier)
            && (now.revision > first && now.revision <= end)
            && last.replace((now.revision, ordinal)) < Some((now.revision, ordinal));
        ensure(is_valid, "invalid change in the archive")?;
        archive.push(ArchivedChange { event: HistoryEvent::unlinked(now, before), ordinal });
    }
    Ok(archive)
}

fn read_name(input: &mut dyn Read, bytes_max: usize) -> Result<Key, InvalidSnapshot> {
    let count = length(input)?;
    ensure(count <= bytes_max, "a name is too long")?;
    Ok(Key::new(&bytes(input, count)?))
}

/// Attaches a key to the lease of its last version.
fn attach(leases: &mut LeaseTable, last: &Version) -> Result<(), InvalidSnapshot> {
    if !last.is_clear() {
        // An earlier version's lease may have expired, but the last version's must exist.
        let is_attached = last.lease == 0 || leases.open.contains_key(&last.lease);
        ensure(is_attached, "a key is attached to an unknown lease")?;
        leases.replaced(None, last);
    }
    Ok(())
}

fn read_version(input: &mut dyn Read, key_bytes_max: usize) -> Result<Version, InvalidSnapshot> {
    let key_bytes = length(input)?;
    let value_bytes = length(input)?;
    let is_valid = (1..=key_bytes_max).contains(&key_bytes)
        && value_bytes <= key_bytes_max.max(VALUE_BYTES_MAX);
    ensure(is_valid, "invalid key or value length")?;
    let revision = number(input)?;
    let created = number(input)?;
    let version = number(input)?;
    let lease = number(input)?;
    let numbers = VersionNumbers { revision, created, version, lease };
    let is_valid = match version {
        0 => created == 0 && lease == 0 && value_bytes == 0 && revision > 0,
        _ => numbers.are_of_value(),
    };
    ensure(is_valid, "invalid version metadata")?;
    let key = bytes(input, key_bytes)?;
    let value = bytes(input, value_bytes)?;
    Ok(Version::new(Key::new(&key), &value, numbers))
}

fn number(input: &mut dyn Read) -> Result<u64, InvalidSnapshot> {
    let mut bytes = [0; 8];
    input.read_exact(&mut bytes)?;
    Ok(u64::from_le_bytes(bytes))
}

fn short_number(input: &mut dyn Read) -> Result<u32, InvalidSnapshot> {
    let mut bytes = [0; 4];
    input.read_exact(&mut bytes)?;
    Ok(u32::from_le_bytes(bytes))
}

fn length(input: &mut dyn Read) -> Result<usize, InvalidSnapshot> {
    Ok(usize::try_from(short_number(input)?).unwrap_or(usize::MAX))
}

fn bytes(input: &mut dyn Read, count: usize) -> Result<Vec<u8>, InvalidSnapshot> {
    let mut bytes = Vec::new();
    (&mut *input).take(count as u64).read_to_end(&mut bytes)?;
    ensure(bytes.len() == count, "truncated")?;
    Ok(bytes)
}

fn ensure(condition: bool, reason: &str) -> Result<(), InvalidSnapshot> {
    if condition { Ok(()) } else { Err(InvalidSnapshot::new(reason)) }
}
