//! The store's snapshot format. Equal stores produce equal bytes, and non-canonical input is
//! rejected.
//!
//! ```text
//! snapshot  version u8 | revision u64 | first u64 | limits u64, three times
//!           | leases u64 | lease... | versions u64 | version...
//! lease     id u64 | time to live in ms u64 | kept u64
//! version   key bytes u32 | value bytes u32 | revision u64 | created u64 | version u64 | lease u64
//!           | key | value
//! ```
//!
//! Versions are sorted by key and revision. A key's last version is its current value, or a
//! tombstone if its `version` is 0. The versions after `first` are the events.
//!
//! Pure. Allocations while reading are bounded by the input size.

use std::io::{self, Read, Write};
use std::time::Duration;

use super::super::command::{KEY_BYTES_MAX, Limits, VALUE_BYTES_MAX};
use super::KvMachine;
use super::key::Key;
use super::leases::{LEASE_TTL_MAX, LEASE_TTL_MIN, Leases, Terms};
use super::store::Store;
use super::version::{Change, Numbers, Version};
use crate::cow::Map;
use crate::replica::{Image, InvalidSnapshot};

/// The version of the format.
const FORMAT: u8 = 2;

/// Takes a snapshot that shares its data with the live store.
pub(super) fn image(store: &Store, leases: &Leases) -> Image {
    let (store, leases) = (store.clone(), leases.open.clone());
    Box::new(move |out| write(&store, &leases, out))
}

fn write(store: &Store, leases: &Map<u64, Terms>, out: &mut dyn Write) -> io::Result<()> {
    out.write_all(&[FORMAT])?;
    write_numbers(out, &[store.revision, store.first])?;
    write_numbers(out, &store.limits.numbers())?;
    write_numbers(out, &[leases.len() as u64])?;
    for (id, terms) in leases.iter() {
        let ttl = u64::try_from(terms.ttl.as_millis()).unwrap_or(u64::MAX);
        write_numbers(out, &[*id, ttl, terms.kept])?;
    }
    write_numbers(out, &[store.version_count()])?;
    store.try_for_each(|version| write_version(out, version))
}

fn write_version(out: &mut dyn Write, version: &Version) -> io::Result<()> {
    let Change { revision, created, version: number, lease, .. } = &**version;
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

fn write_numbers(out: &mut dyn Write, numbers: &[u64]) -> io::Result<()> {
    numbers.iter().try_for_each(|number| out.write_all(&number.to_le_bytes()))
}

/// Reads a whole snapshot.
pub(super) fn read(input: &mut dyn Read) -> Result<KvMachine, InvalidSnapshot> {
    let mut format = [0];
    input.read_exact(&mut format)?;
    if format != [FORMAT] {
        return Err(InvalidSnapshot::new("unknown version"));
    }
    let (revision, first) = (number(input)?, number(input)?);
    let limits = Limits {
        bytes_max: number(input)?,
        history_changes_max: number(input)?,
        history_bytes_max: number(input)?,
    };
    let (store, leases) = (Store::at(revision, first, limits), read_leases(input)?);
    let mut machine = KvMachine { store, leases, ..KvMachine::default() };
    ensure(first <= revision, "the oldest revision is after the latest")?;
    read_versions(input, &mut machine)?;
    ensure(input.read(&mut [0])? == 0, "trailing bytes")?;
    Ok(machine)
}

fn read_leases(input: &mut dyn Read) -> Result<Leases, InvalidSnapshot> {
    let mut leases = Leases::default();
    for _ in 0..number(input)? {
        let (id, ttl, kept) = (number(input)?, number(input)?, number(input)?);
        let ttl = Duration::from_millis(ttl);
        let is_valid = (LEASE_TTL_MIN..=LEASE_TTL_MAX).contains(&ttl) && kept >= id && id > 0;
        let last = leases.open.iter().next_back().map_or(0, |(last, _)| *last);
        ensure(is_valid && id > last, "invalid lease")?;
        leases.open.insert(id, Terms { ttl, kept });
    }
    Ok(leases)
}

fn read_versions(input: &mut dyn Read, machine: &mut KvMachine) -> Result<(), InvalidSnapshot> {
    let (mut last, mut changes) = (None::<Version>, Vec::new());
    for _ in 0..number(input)? {
        let version = read_version(input)?;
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
        match is_change {
            true => changes.push(version),
            false => store.restore_base(version),
        }
    }
    last.map_or(Ok(()), |last| attach(&mut machine.leases, &last))?;
    // A stable sort keeps the changes of one revision in key order.
    changes.sort_by_key(|version| version.revision);
    let is_valid = changes.into_iter().all(|version| machine.store.replay(version));
    ensure(is_valid, "a tombstone has no previous version")
}

/// Attaches a key to the lease of its last version.
fn attach(leases: &mut Leases, last: &Version) -> Result<(), InvalidSnapshot> {
    if !last.is_clear() {
        // An earlier version's lease may have expired, but the last version's must exist.
        let is_attached = last.lease == 0 || leases.open.contains_key(&last.lease);
        ensure(is_attached, "a key is attached to an unknown lease")?;
        leases.replaced(None, last);
    }
    Ok(())
}

fn read_version(input: &mut dyn Read) -> Result<Version, InvalidSnapshot> {
    let (key_bytes, value_bytes) = (length(input)?, length(input)?);
    let is_valid = (1..=KEY_BYTES_MAX).contains(&key_bytes) && value_bytes <= VALUE_BYTES_MAX;
    ensure(is_valid, "invalid key or value length")?;
    let (revision, created) = (number(input)?, number(input)?);
    let (version, lease) = (number(input)?, number(input)?);
    let is_valid = match version {
        0 => created == 0 && lease == 0 && value_bytes == 0 && revision > 0,
        version => created > 0 && created <= revision && version <= revision - created + 1,
    };
    ensure(is_valid, "invalid version metadata")?;
    let (key, value) = (bytes(input, key_bytes)?, bytes(input, value_bytes)?);
    Ok(Version::new(Key::new(&key), &value, Numbers { revision, created, version, lease }))
}

fn number(input: &mut dyn Read) -> Result<u64, InvalidSnapshot> {
    let mut bytes = [0; 8];
    input.read_exact(&mut bytes)?;
    Ok(u64::from_le_bytes(bytes))
}

fn length(input: &mut dyn Read) -> Result<usize, InvalidSnapshot> {
    let mut bytes = [0; 4];
    input.read_exact(&mut bytes)?;
    Ok(usize::try_from(u32::from_le_bytes(bytes)).unwrap_or(usize::MAX))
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
