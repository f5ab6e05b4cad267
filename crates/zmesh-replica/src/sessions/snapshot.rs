//! The snapshot encoding of sessions, which precedes the inner state machine's snapshot.
//!
//! ```text
//! sessions  version u8 | lift u64, from version 2 on | names, from 3 on | count u64 | session...
//!           | CRC32C u32 over everything before
//! names     index of the last evicted name u64 | count u64 | name...
//! name      name [16] | index u64 | began u64 | response bytes u64 | response
//! session   id u64 | idle ms u64 | active u64 | lowest u64 | count u64 | kept...
//! kept      serial u64 | index u64 | body bytes u64 | body CRC32C u32 | response bytes u64 | response
//! ```
//!
//! From version 4 on, each name and each session begins with its owner (u64). In version 5, the
//! following comes before the names, and a response whose size has bit 63 set has no content:
//!
//! ```text
//! retention  limit u64 | count u64 | cached... | the idempotency keys, as names
//! cached     index u64, with bit 63 set if it is pinned | response bytes u64 | response
//! ```
//!
//! Version 6 is for a Raft group that has been a standby. Its keys may share an index, and this follows
//! the sessions:
//!
//! ```text
//! standby    bytes u64 | state | bytes u64 | former keys | next part u64 | count u64
//!            | (bytes u64 | staged part)...
//! ```
//!
//! The writer uses the lowest version that can represent the state, so that equal states produce
//! equal bytes in every build. Numbers are little endian. Pure; the input is validated, and memory
//! use is bounded by its size.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::sync::Arc;
use std::time::Duration;

use zmesh_protocol::codec::Wire;

use super::cuts::Cutting;
use super::names::{NameCache, NameLimits, NamedResult};
use super::responses::{KeptResponse, ResponseCache};
use super::session::{CachedResponse, ClientSession, Fingerprint};
use super::standby::StandbyProgress;
use super::{SessionLimits, Sessions};
use crate::machine::InvalidSnapshot;
use crate::submission::{self, CommandId, IDLE_MAX, IDLE_MIN, NUMBER_MAX};

/// The format versions. `LIFTED` adds the offset between log indexes and assigned numbers,
/// `NAMED` the cache of named commands, `OWNED` the owners, `RETAINED` the retention, and
/// `STANDBY` the progress of a standby.
const PLAIN: u8 = 1;
const LIFTED: u8 = 2;
const NAMED: u8 = 3;
const OWNED: u8 = 4;
const RETAINED: u8 = 5;
const STANDBY: u8 = 6;

/// Set in the size of a response that is in the cache, or was evicted.
const CACHED: u64 = 1 << 63;
/// Set in the index of a pinned response.
const PINNED: u64 = 1 << 63;

pub(super) fn write(state: &Sessions<()>, out: &mut dyn Write) -> io::Result<()> {
    let Sessions { lift, names, sessions, .. } = state;
    let mut out = Summing { inner: out, checksum: 0 };
    let has_owners =
        names.iter().any(|it| it.owner != 0) || sessions.values().any(|it| it.owner != 0);
    // Before version 5, a name is only evicted by a newer one, so the cache is never empty after an
    // eviction.
    let version = match lift {
        _ if state.standby.state.run > 0 => STANDBY,
        _ if state.retained_bytes.is_some() => RETAINED,
        _ if has_owners => OWNED,
        _ if names.len() > 0 => NAMED,
        0 => PLAIN,
        _ => LIFTED,
    };
    let has_owners = version >= OWNED;
    out.put(&[version])?;
    if version >= LIFTED {
        out.put_u64(*lift)?;
    }
    if let Some(limit) = state.retained_bytes {
        out.put_u64(limit)?;
        out.put_u64(state.responses.len() as u64)?;
        for (index, response, is_pinned) in state.responses.iter() {
            out.put_u64(if is_pinned { index | PINNED } else { index })?;
            out.put_response(&KeptResponse::Inline(response.clone()))?;
        }
        write_names(&state.keys, has_owners, &mut out)?;
    }
    if version >= NAMED {
        write_names(names, has_owners, &mut out)?;
    }
    out.put_u64(sessions.len() as u64)?;
    for (id, session) in sessions {
        has_owners.then(|| out.put_u64(session.owner)).transpose()?;
        let idle = u64::try_from(session.idle.as_millis()).unwrap_or(u64::MAX);
        for number in [*id, idle, session.active, session.lowest, session.kept.len() as u64] {
            out.put_u64(number)?;
        }
        for (serial, kept) in &session.kept {
            for number in [*serial, kept.index, kept.body.bytes] {
                out.put_u64(number)?;
            }
            out.put(&kept.body.checksum.to_le_bytes())?;
            out.put_response(&kept.response)?;
        }
    }
    if version == STANDBY {
        out.put_message(&state.standby.state)?;
        out.put_message(&*state.standby.former)?;
        out.put_u64(state.standby.next_part)?;
        out.put_u64(state.standby.parts.len() as u64)?;
        state.standby.parts.iter().try_for_each(|part| out.put_message(part))?;
    }
    let checksum = out.checksum;
    out.put(&checksum.to_le_bytes())
}

fn write_names(
    names: &NameCache,
    has_owners: bool,
    out: &mut Summing<&mut dyn Write>,
) -> io::Result<()> {
    out.put_u64(names.forgotten())?;
    out.put_u64(names.len() as u64)?;
    for NamedResult { id, owner, index, began, response } in names.iter() {
        has_owners.then(|| out.put_u64(*owner)).transpose()?;
        for number in [id.session, id.serial, *index, *began] {
            out.put_u64(number)?;
        }
        out.put_response(response)?;
    }
    Ok(())
}

pub(super) fn read(
    snapshot: &mut dyn Read,
    limits: SessionLimits,
) -> Result<Sessions<()>, InvalidSnapshot> {
    let mut input = Summing { inner: snapshot, checksum: 0 };
    let [version] = input.take::<1>()?;
    if !(PLAIN..=STANDBY).contains(&version) {
        return Err(InvalidSnapshot::new("unknown version of the sessions"));
    }
    let lift = if version >= LIFTED { input.take_u64()? } else { 0 };
    if lift > NUMBER_MAX || (version == LIFTED && lift == 0) {
        return Err(InvalidSnapshot::new("invalid number offset"));
    }
    let (mut retained_bytes, mut responses, mut keys) = Default::default();
    if version >= RETAINED {
        retained_bytes = Some(input.take_u64()?);
        responses = read_responses(&mut input)?;
        keys = read_names(&mut input, version, None)?;
    }
    let names = if version >= NAMED {
        read_names(&mut input, version, Some(NameLimits::new(&limits, retained_bytes)))?
    } else {
        NameCache::default()
    };
    let mut sessions = BTreeMap::<u64, Arc<ClientSession>>::new();
    for _ in 0..input.take_u64()? {
        let (id, session) = read_session(&mut input, version)?;
        if sessions.last_key_value().is_some_and(|(last, _)| *last >= id) {
            return Err(InvalidSnapshot::new("sessions are not in order"));
        }
        sessions.insert(id, Arc::new(session));
    }
    let mut standby = StandbyProgress::default();
    if version == STANDBY {
        standby.state = input.take_message()?;
        standby.former = Arc::new(input.take_message()?);
        standby.next_part = input.take_u64()?;
        for _ in 0..input.take_u64()? {
            standby.push(input.take_message()?);
        }
    }
    let checksum = input.checksum;
    if input.take::<4>()? != checksum.to_le_bytes() {
        return Err(InvalidSnapshot::new("wrong checksum of the sessions"));
    }
    let session_bytes = sessions.values().map(|session| session.memory()).sum();
    Ok(Sessions {
        inner: (),
        limits,
        sessions,
        names,
        keys,
        responses,
        retained_bytes,
        session_bytes,
        lift,
        standby,
        cutting: Cutting::default(),
    })
}

fn read_responses(input: &mut Summing<&mut dyn Read>) -> Result<ResponseCache, InvalidSnapshot> {
    let mut responses = ResponseCache::default();
    let mut last = 0;
    for _ in 0..input.take_u64()? {
        let index = input.take_u64()?;
        let bytes = input.take_u64()?;
        let is_pinned = index & PINNED != 0;
        let index = index & !PINNED;
        if index <= std::mem::replace(&mut last, index) {
            return Err(InvalidSnapshot::new("responses are not in order"));
        }
        responses.insert(index, input.take_bytes(bytes)?.into(), is_pinned);
    }
    Ok(responses)
}

fn read_names(
    input: &mut Summing<&mut dyn Read>,
    version: u8,
    limits: Option<NameLimits>,
) -> Result<NameCache, InvalidSnapshot> {
    let forgotten = input.take_u64()?;
    let mut names = NameCache::forgotten_up_to(forgotten);
    let mut last = forgotten;
    for _ in 0..input.take_u64()? {
        let owner = read_owner(input, version)?;
        let id = CommandId { session: input.take_u64()?, serial: input.take_u64()? };
        let index = input.take_u64()?;
        let began = input.take_u64()?;
        let response = input.take_response(version)?;
        // The names of one key share an index, as do the keys that a standby commits together.
        let follows =
            index > last || (index == last && (version == STANDBY || submission::is_keyed(began)));
        if !submission::is_name(id) || !follows || names.find(id, owner).is_some() {
            return Err(InvalidSnapshot::new("invalid command name"));
        }
        last = index;
        names.push(NamedResult { id, owner, index, began, response });
        limits.into_iter().for_each(|limits| names.shrink_to(limits));
    }
    if names.forgotten() == forgotten {
        Ok(names)
    } else {
        Err(InvalidSnapshot::new("command names exceed the limit"))
    }
}

fn read_owner(input: &mut Summing<&mut dyn Read>, version: u8) -> Result<u64, InvalidSnapshot> {
    if version >= OWNED { input.take_u64() } else { Ok(0) }
}

fn read_session(
    input: &mut Summing<&mut dyn Read>,
    version: u8,
) -> Result<(u64, ClientSession), InvalidSnapshot> {
    let owner = read_owner(input, version)?;
    let id = input.take_u64()?;
    let idle = Duration::from_millis(input.take_u64()?);
    let active = input.take_u64()?;
    let lowest = input.take_u64()?;
    if active < id || !(IDLE_MIN..=IDLE_MAX).contains(&idle) {
        return Err(InvalidSnapshot::new("invalid session"));
    }
    let mut session = ClientSession::new(owner, idle, active, lowest);
    for _ in 0..input.take_u64()? {
        let serial = input.take_u64()?;
        let index = input.take_u64()?;
        let bytes = input.take_u64()?;
        let body = Fingerprint { bytes, checksum: u32::from_le_bytes(input.take()?) };
        let response = input.take_response(version)?;
        let last = session.kept.last_key_value().map_or(0, |(last, _)| *last);
        if serial <= last || serial < lowest || index > active {
            return Err(InvalidSnapshot::new("invalid result in a session"));
        }
        session.keep(serial, CachedResponse { index, body, response });
    }
    Ok((id, session))
}

/// Computes a checksum of what is read or written.
struct Summing<T> {
    inner: T,
    checksum: u32,
}

impl Summing<&mut dyn Write> {
    fn put(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.checksum = crc32c::crc32c_append(self.checksum, bytes);
        self.inner.write_all(bytes)
    }

    fn put_u64(&mut self, number: u64) -> io::Result<()> {
        self.put(&number.to_le_bytes())
    }

    fn put_message(&mut self, message: &impl Wire) -> io::Result<()> {
        let bytes = message.to_bytes();
        self.put_u64(bytes.len() as u64)?;
        self.put(&bytes)
    }

    fn put_response(&mut self, response: &KeptResponse) -> io::Result<()> {
        match response {
            KeptResponse::Cached(bytes) => self.put_u64(*bytes as u64 | CACHED),
            KeptResponse::Inline(response) => {
                self.put_u64(response.len() as u64)?;
                self.put(response)
            }
        }
    }
}

impl Summing<&mut dyn Read> {
    fn take<const BYTES: usize>(&mut self) -> Result<[u8; BYTES], InvalidSnapshot> {
        let mut bytes = [0; BYTES];
        self.inner.read_exact(&mut bytes)?;
        self.checksum = crc32c::crc32c_append(self.checksum, &bytes);
        Ok(bytes)
    }

    fn take_u64(&mut self) -> Result<u64, InvalidSnapshot> {
        Ok(u64::from_le_bytes(self.take()?))
    }

    fn take_message<T: Wire>(&mut self) -> Result<T, InvalidSnapshot> {
        let bytes = self.take_u64()?;
        let message = T::from_bytes(self.take_bytes(bytes)?.into());
        message.map_err(|_| InvalidSnapshot::new("invalid progress of a standby"))
    }

    fn take_response(&mut self, version: u8) -> Result<KeptResponse, InvalidSnapshot> {
        let bytes = self.take_u64()?;
        match u32::try_from(bytes ^ CACHED) {
            Ok(bytes) if version >= RETAINED => Ok(KeptResponse::Cached(bytes as usize)),
            Ok(_) | Err(_) => {
                Ok(KeptResponse::Inline(self.take_bytes(bytes)?.into_boxed_slice().into()))
            }
        }
    }

    fn take_bytes(&mut self, count: u64) -> Result<Vec<u8>, InvalidSnapshot> {
        let mut bytes = Vec::new();
        (&mut *self.inner).take(count).read_to_end(&mut bytes)?;
        if bytes.len() as u64 != count {
            return Err(InvalidSnapshot::new("truncated"));
        }
        self.checksum = crc32c::crc32c_append(self.checksum, &bytes);
        Ok(bytes)
    }
}
