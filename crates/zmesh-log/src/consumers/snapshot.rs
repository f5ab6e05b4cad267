//! The snapshot format of a topic's consumer groups.
//!
//! ```text
//! limited    8 u8 | length u64 and the rest | limited group list, by name         if the list has items
//! limited group  name text | optional: job policy | starts | starts | list of each death's offset u64
//!                | optional: order | list of offset u64 and key hash u64 | key of the last turn u64
//! starts         list of expiry u64, key hash u64 and count u32      of all keys, then of each
//! queued     6 u8 | ancestor list | cancellations | queue notes list, by name | the rest   if any has items
//! cancellations  sweep, optional | list of key u64 and cancellation | list of id u64 and offset u64
//! queue notes    name text | start u64 | list of offset u64 and attempt | list of member u64 and reason
//!                | round, optional: new records, from, end u64
//! selected   5 u8 | selection list, by name | noted, marked or groups              with a subject index
//! noted      4 u8 | notes list | marked or groups                                  if the list has items
//! notes      name text | ahead u64 | list of each delivery's start u64 | list of offset u64 and failure
//! marked     3 u8 | paused name list | deleted name list | revoked list | groups   if a list has items
//! revoked    name text | acked u64 | contested offset list
//! groups     version u8 | group list, by name
//! group      name text | id u64 | options | next u64 | deliveries u64 | wheel | wheel | counts
//!            | member list | in flight list | available list | delayed list | dead list
//!            | in version 2: log time ms u64, or 0 | policy | repeats u64 | suspect offset list
//!            | order, if ordered by key
//! order      ready offset list | unknown offset list | subqueue list
//! subqueue       key hash u64 | offset list | 0, or 1 and the overflow: from, last, count u64
//! wheel      round u64 | turning u8              of deliveries, then of members
//! member     id u64 | name text | time u64
//! in flight  tried | member u64 | time u64
//! available  tried                               also used for dead
//! delayed    tried | time u64
//! tried      offset u64 | tries u32 | delivery u64
//! list       count u32 | items, sorted by their first field
//! ```
//!
//! Pure. Decoding validates the input, because an inconsistent state would go unnoticed later.
//! Equal states produce equal bytes: the version is 2 only if a consumer group uses the clock, has
//! a policy or has repeats.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use zmesh_commands::internals::*;

use super::Groups;
use super::applied_policy::AppliedPolicy;
use super::attempts::QueueNotes;
use super::cancellations::Cancellations;
use super::failure::JobFailure;
use super::fields::GroupText;
use super::group::{ANYONE, GroupMap, GroupState, Revocations};
use super::offset_map::OffsetMap;
use super::options::{GROUPS_MAX, MEMBERS_MAX, PENDING_MAX, check_name};
use super::order::KeyOrder;
use super::policy::GroupPolicy;
use super::recent_starts::RecentStarts;
use super::selection::GroupSelection;
use super::wheel::Wheel;
use crate::codec::{Encoding, Malformed, Reader, Wire, Writer};
use crate::log::ancestry::TopicAncestor;
use crate::log::jobs::{FailedAttempt, StopReason};
use crate::position::are_valid_with_index;
use crate::replica::InvalidSnapshot;

/// The version of the format.
const VERSION: u8 = 1;
/// The version that adds the state of feature level 4.
const POLICY_VERSION: u8 = 2;

/// The version that wraps one of the others, with the names of paused and deleted consumer groups.
const MARKED_VERSION: u8 = 3;
const NOTED_VERSION: u8 = 4;
const SELECTED_VERSION: u8 = 5;
const QUEUED_VERSION: u8 = 6;
/// Version 7 is a [difference](super::difference).
const LIMITED_VERSION: u8 = 8;

/// The names of the paused consumer groups, and of the deleted ones.
type MarkedNames = [Vec<String>; 2];

impl Groups {
    /// Encodes all consumer groups. Equal states produce equal bytes.
    pub fn encode(&self) -> Bytes {
        let groups = &self.groups;
        let marked = encode_all(groups, &[self.paused(), self.deleted.clone()]);
        let selected = with_selections(groups, with_notes(groups, marked));
        with_limits(groups, with_queues(self, selected))
    }

    /// Decodes the output of [`encode`](Self::encode).
    ///
    /// # Errors
    ///
    /// [`InvalidSnapshot`]: the input is malformed or describes an inconsistent state.
    pub fn decode(bytes: &[u8]) -> Result<Self, InvalidSnapshot> {
        let Some(rest) = bytes.strip_prefix(&[LIMITED_VERSION]) else {
            return decode_queued(bytes);
        };
        let invalid =
            |Malformed| InvalidSnapshot::new("the limits of a consumer group are invalid");
        let mut input = Bytes::copy_from_slice(rest);
        let length = input.u64().map_err(invalid)?;
        let rest = input.front(length.try_into().unwrap_or(usize::MAX)).map_err(invalid)?;
        let mut all = decode_queued(&rest)?;
        let names = input.list(|input| {
            let name = GroupText::read(input)?;
            read_limits(input, &mut *all.groups.get_mut(&name).ok_or(Malformed)?)?;
            Ok(name)
        });
        let is_valid =
            |it: &Vec<String>| !it.is_empty() && it.is_sorted_by(|one, other| one < other);
        names.ok().filter(is_valid).ok_or(Malformed).and_then(|_| input.end()).map_err(invalid)?;
        Ok(all)
    }
}

/// Puts the state of feature level 8 after the rest of a snapshot, because it refers to the records.
fn with_limits(groups: &GroupMap, rest: Bytes) -> Bytes {
    let limited = groups.iter().filter(|(_, it)| it.job_policy.is_some() || it.key_turns.is_some());
    let limited = Vec::from_iter(limited);
    if limited.is_empty() {
        return rest;
    }
    let mut out = BytesMut::from(&[LIMITED_VERSION][..]);
    out.put_u64_le(rest.len() as u64);
    out.extend_from_slice(&rest);
    out.put_list(&limited, |out, (name, group)| {
        GroupText::write(name, out);
        group.job_policy.is_some().write(out);
        if let Some(applied) = &group.job_policy {
            applied.policy.write(out);
            applied.starts.put(out);
            applied.key_starts.put(out);
            put_map(out, applied.deaths.iter());
        }
        group.key_turns.is_some().write(out);
        if let (Some(order), Some(turns)) = (&group.order, &group.key_turns) {
            order.put(out);
            put_map(out, turns.keys.iter());
            turns.last.write(out);
        }
    });
    out.freeze()
}

fn read_limits(input: &mut Bytes, group: &mut GroupState) -> Result<(), Malformed> {
    if input.flag()? {
        let applied = AppliedPolicy {
            policy: Wire::read(input)?,
            starts: RecentStarts::read(input)?,
            key_starts: RecentStarts::read(input)?,
            deaths: read_map(input)?,
        };
        group.job_policy = Some(applied.into());
    }
    if !input.flag()? {
        return group.job_policy.as_ref().map(drop).ok_or(Malformed);
    }
    let delivered = group.delivered();
    let order = KeyOrder::read(input, group.next, &delivered)?;
    let keys: OffsetMap<u64> = read_map(input)?;
    let is_plain = group.order.is_none() && group.selection.is_none();
    if !is_plain || !order.has_only_ready_heads() || !keys.keys().eq(&delivered) {
        return Err(Malformed);
    }
    group.order = Some(order);
    group.resume_key_turns(keys, input.u64()?);
    Ok(())
}

/// Puts the state of feature level 7 before the rest of a snapshot.
pub(super) fn with_queues(all: &Groups, rest: Bytes) -> Bytes {
    let Groups { groups, cancellations, ancestors, .. } = all;
    let noted =
        Vec::from_iter(groups.iter().filter_map(|(name, it)| Some((name, it.notes.as_ref()?))));
    if noted.is_empty() && cancellations.sweep.is_none() && ancestors.is_empty() {
        return rest;
    }
    let mut out = BytesMut::from(&[QUEUED_VERSION][..]);
    ancestors.write(&mut out);
    cancellations.sweep.write(&mut out);
    put_map(&mut out, cancellations.jobs.iter());
    put_map(&mut out, cancellations.offsets.iter());
    out.put_list(&noted, |out, (name, notes)| {
        GroupText::write(name, out);
        notes.start.write(out);
        put_map(out, notes.attempts.iter().map(|(offset, it)| (offset, &**it)));
        put_map(out, notes.stops.iter().map(|(member, reason)| (member, reason)));
        notes.round.write(out);
    });
    out.extend_from_slice(&rest);
    out.freeze()
}

pub(super) fn decode_queued(bytes: &[u8]) -> Result<Groups, InvalidSnapshot> {
    let whole = |groups: GroupMap, [paused, deleted]: MarkedNames| Groups {
        groups: groups.into(),
        paused: paused.into_iter().collect(),
        deleted,
        ..Groups::default()
    };
    let Some(rest) = bytes.strip_prefix(&[QUEUED_VERSION]) else {
        return decode_selected(bytes).map(|(groups, marked)| whole(groups, marked));
    };
    let invalid =
        || InvalidSnapshot::new("the ancestors, cancellations or failed attempts are invalid");
    let mut input = Bytes::copy_from_slice(rest);
    let ancestors = Vec::<TopicAncestor>::read(&mut input).map_err(|Malformed| invalid())?;
    let cancellations = read_cancellations(&mut input).map_err(|Malformed| invalid())?;
    let noted = input.list(|it| Ok((GroupText::read(it)?, read_queue_notes(it)?)));
    let noted = noted.ok().filter(|it| it.is_sorted_by(|one, other| one.0 < other.0));
    let is_needed = cancellations.sweep.is_some() || !ancestors.is_empty();
    let (mut groups, marked) = decode_selected(&input)?;
    for (name, notes) in noted.filter(|it| is_needed || !it.is_empty()).ok_or_else(invalid)? {
        Arc::make_mut(groups.get_mut(&name).ok_or_else(invalid)?).notes = Some(notes.into());
    }
    Ok(Groups { cancellations, ancestors, ..whole(groups, marked) })
}

fn read_cancellations(input: &mut Bytes) -> Result<Cancellations, Malformed> {
    let sweep = Option::read(input)?;
    let it = Cancellations { sweep, jobs: read_map(input)?, offsets: read_map(input)? };
    (sweep.is_some() || it == Cancellations::default()).then_some(it).ok_or(Malformed)
}

fn read_queue_notes(input: &mut Bytes) -> Result<QueueNotes, Malformed> {
    let start = input.u64()?;
    let attempts: Vec<(u64, FailedAttempt)> = read_map(input)?;
    let attempts = attempts.into_iter().map(|(offset, it)| (offset, it.into())).collect();
    let stops = input.list(|it| Ok((it.u64()?, StopReason::read(it)?)))?;
    if !stops.is_sorted_by(|one, other| one < other) {
        return Err(Malformed);
    }
    let stops = stops.into_iter().collect();
    let mut notes = QueueNotes { start, attempts, bytes: 0, stops, round: Wire::read(input)? };
    notes.recount();
    Ok(notes)
}

pub(super) fn with_selections(groups: &GroupMap, rest: Bytes) -> Bytes {
    let selected =
        Vec::from_iter(groups.iter().filter_map(|(name, it)| Some((name, it.selection.as_ref()?))));
    if selected.is_empty() {
        return rest;
    }
    let mut out = BytesMut::from(&[SELECTED_VERSION][..]);
    out.put_list(&selected, |out, (name, selection)| {
        GroupText::write(name, out);
        selection.put(out);
    });
    out.extend_from_slice(&rest);
    out.freeze()
}

fn decode_selected(bytes: &[u8]) -> Result<(GroupMap, MarkedNames), InvalidSnapshot> {
    let Some(rest) = bytes.strip_prefix(&[SELECTED_VERSION]) else { return decode_noted(bytes) };
    let invalid = || InvalidSnapshot::new("the filter of a consumer group is invalid");
    let mut input = Bytes::copy_from_slice(rest);
    let selected = input.list(|it| Ok((GroupText::read(it)?, GroupSelection::take(it)?)));
    let selected = selected.ok().filter(|it| !it.is_empty()).ok_or_else(invalid)?;
    let (mut groups, marked) = decode_noted(&input)?;
    for (name, selection) in selected {
        Arc::make_mut(groups.get_mut(&name).ok_or_else(invalid)?).selection =
            Some(selection.into());
    }
    Ok((groups, marked))
}

/// Puts the [notes](super::job_notes) before the rest of a snapshot.
pub(super) fn with_notes(groups: &GroupMap, rest: Bytes) -> Bytes {
    let noted = Vec::from_iter(groups.iter().filter_map(|(name, it)| Some((name, it.ahead?, it))));
    if noted.is_empty() {
        return rest;
    }
    let mut out = BytesMut::from(&[NOTED_VERSION][..]);
    out.put_list(&noted, |out, (name, ahead, group)| {
        GroupText::write(name, out);
        ahead.write(out);
        Vec::from_iter(group.in_flight.values().map(|it| it.since)).write(out);
        put_map(out, group.failures.iter().map(|(offset, it)| (offset, &**it)));
    });
    out.extend_from_slice(&rest);
    out.freeze()
}

fn decode_noted(bytes: &[u8]) -> Result<(GroupMap, MarkedNames), InvalidSnapshot> {
    let Some(rest) = bytes.strip_prefix(&[NOTED_VERSION]) else { return decode_all(bytes) };
    let invalid = || InvalidSnapshot::new("the notes of a consumer group are invalid");
    let mut input = Bytes::copy_from_slice(rest);
    let noted = input.list(|it| {
        Ok((
            GroupText::read(it)?,
            it.u64()?,
            it.list(Reader::u64)?,
            read_map::<JobFailure, Vec<_>>(it)?,
        ))
    });
    let noted = noted.ok().filter(|it| !it.is_empty() && it.is_sorted_by(|a, b| a.0 < b.0));
    let noted = noted.ok_or_else(invalid)?;
    let (mut groups, marked) = decode_all(&input)?;
    for (name, ahead, starts, failures) in noted {
        let group = groups.get_mut(&name).map(Arc::make_mut).ok_or_else(invalid)?;
        if starts.len() != group.in_flight.len()
            || !failures.iter().all(|it| group.dead.contains_key(&it.0))
        {
            return Err(invalid());
        }
        group.in_flight.values_mut().zip(starts).for_each(|(record, since)| record.since = since);
        group.failures = failures.into_iter().map(|(offset, it)| (offset, it.into())).collect();
        group.ahead = Some(ahead);
    }
    Ok((groups, marked))
}

pub(super) fn encode_all(groups: &GroupMap, marked: &MarkedNames) -> Bytes {
    let revoked =
        Vec::from_iter(groups.iter().filter(|it| it.1.revocations != Revocations::default()));
    let groups = encode(groups);
    if marked.iter().all(Vec::is_empty) && revoked.is_empty() {
        return groups;
    }
    let mut out = BytesMut::from(&[MARKED_VERSION][..]);
    for names in marked {
        out.put_list(names, |out, name| GroupText::write(name, out));
    }
    out.put_list(&revoked, |out, (name, group)| {
        GroupText::write(name, out);
        group.revocations.acked.write(out);
        Vec::from_iter(group.revocations.contested.iter().copied()).write(out);
    });
    out.extend_from_slice(&groups);
    out.freeze()
}

fn decode_all(bytes: &[u8]) -> Result<(GroupMap, MarkedNames), InvalidSnapshot> {
    let Some(rest) = bytes.strip_prefix(&[MARKED_VERSION]) else {
        return Ok((decode(bytes)?, MarkedNames::default()));
    };
    let invalid = || InvalidSnapshot::new("the paused or deleted consumer groups are invalid");
    let mut input = Bytes::copy_from_slice(rest);
    let mut names = || input.list(GroupText::read).map_err(|Malformed| invalid());
    let paused: Vec<String> = names()?;
    let deleted: Vec<String> = names()?;
    let revoked = input.list(|it| Ok((GroupText::read(it)?, it.u64()?, it.list(Reader::u64)?)));
    let revoked = revoked.map_err(|Malformed| invalid())?;
    let mut groups = decode(&input)?;
    let is_marked = paused.len() + deleted.len() + revoked.len() > 0;
    for (name, acked, contested) in revoked {
        let group = groups.get_mut(&name).filter(|_| acked < u64::MAX / 8).ok_or_else(invalid)?;
        Arc::make_mut(group).revocations =
            Revocations { contested: contested.into_iter().collect(), acked };
    }
    let is_valid = is_marked
        && paused.is_sorted_by(|one, other| one < other)
        && paused.iter().all(|name| groups.contains_key(name))
        && deleted.len() <= GROUPS_MAX;
    is_valid.then_some((groups, [paused, deleted])).ok_or_else(invalid)
}

fn encode(groups: &GroupMap) -> Bytes {
    let mut out = BytesMut::new();
    let version = version_of(groups);
    out.put_u8(version);
    let groups: Vec<_> = groups.iter().collect();
    out.put_list(&groups, |out, (name, group)| {
        put_group(out, name, group);
        if version == POLICY_VERSION {
            put_policy(out, group);
        }
    });
    out.freeze()
}

fn decode(bytes: &[u8]) -> Result<GroupMap, InvalidSnapshot> {
    let mut input = Bytes::copy_from_slice(bytes);
    let Ok(version @ (VERSION | POLICY_VERSION)) = input.u8() else {
        return Err(InvalidSnapshot::new("unknown consumer group format version"));
    };
    let groups = input.list(|input| read_group(input, version));
    let groups = groups.and_then(|groups| input.end().map(|()| groups));
    let groups =
        groups.map_err(|Malformed| InvalidSnapshot::new("consumer groups are malformed"))?;
    let in_order = groups.windows(2).all(|pair| pair[0].0 < pair[1].0);
    if !in_order {
        return Err(InvalidSnapshot::new("consumer groups are out of order"));
    }
    if !groups.iter().all(|(name, group)| check_name(name).is_ok() && is_consistent(group)) {
        return Err(InvalidSnapshot::new("inconsistent consumer group state"));
    }
    let groups = groups.into_iter().map(|(name, group)| (name, Arc::new(group))).collect();
    if version == version_of(&groups) {
        Ok(groups)
    } else {
        Err(InvalidSnapshot::new("the consumer group version does not match the content"))
    }
}

/// The oldest version that can store these consumer groups.
fn version_of(groups: &GroupMap) -> u8 {
    let is_plain = |it: &Arc<GroupState>| {
        it.clock.is_none() && it.policy == GroupPolicy::default() && it.repeats == 0
    };
    if groups.values().all(is_plain) { VERSION } else { POLICY_VERSION }
}

fn put_policy(out: &mut BytesMut, group: &GroupState) {
    out.put_u64_le(group.clock.as_ref().map_or(0, |clock| clock.now));
    group.policy.write(out);
    out.put_u64_le(group.repeats);
    out.put_list(&suspects(group), |out, offset| out.put_u64_le(*offset));
    group.order.iter().filter(|_| group.policy.ordered_by_key).for_each(|order| order.put(out));
}

fn read_policy(input: &mut Bytes, group: &mut GroupState) -> Result<(), Malformed> {
    if let now @ 1.. = input.u64()? {
        group.queue_timers(now);
    }
    group.policy = Wire::read(input)?;
    group.repeats = input.u64()?;
    for (offset, ()) in read_map::<(), Vec<_>>(input)? {
        let tried = (group.in_flight.get_mut(&offset).map(|it| &mut it.tried))
            .or_else(|| group.delayed.get_mut(&offset).map(|it| &mut it.tried))
            .or_else(|| group.available.get_mut(&offset));
        tried.ok_or(Malformed)?.is_suspect = true;
    }
    if group.policy.ordered_by_key {
        group.order = Some(KeyOrder::read(input, group.next, &group.delivered())?);
    }
    Ok(())
}

/// The offsets of the [suspects](super::group::DeliveryHistory::is_suspect), sorted.
fn suspects(group: &GroupState) -> Vec<u64> {
    let in_flight = group.in_flight.iter().map(|(offset, it)| (offset, &it.tried));
    let delayed = group.delayed.iter().map(|(offset, it)| (offset, &it.tried));
    let suspects =
        in_flight.chain(delayed).chain(group.available.iter()).filter(|it| it.1.is_suspect);
    let mut offsets = Vec::from_iter(suspects.map(|(offset, _)| *offset));
    offsets.sort_unstable();
    offsets
}

fn put_group(out: &mut BytesMut, name: &String, group: &GroupState) {
    GroupText::write(name, out);
    group.id.write(out);
    group.options.write(out);
    [group.next, group.deliveries].write(out);
    [group.delivery_wheel, group.member_wheel].write(out);
    group.counts.write(out);
    put_map(out, group.members.iter());
    put_map(out, group.in_flight.iter());
    put_map(out, group.available.iter());
    put_map(out, group.delayed.iter());
    put_map(out, group.dead.iter());
}

fn put_map<'a>(out: &mut BytesMut, map: impl Iterator<Item = (&'a u64, &'a (impl Wire + 'a))>) {
    out.put_list(&Vec::from_iter(map), |out, (key, value)| {
        key.write(out);
        value.write(out);
    });
}

fn read_group(input: &mut Bytes, version: u8) -> Result<(String, GroupState), Malformed> {
    let name = GroupText::read(input)?;
    let id = input.u64()?;
    let options = Wire::read(input)?;
    let next = input.u64()?;
    let mut group = GroupState::new(id, options, GroupPolicy::default(), next);
    group.deliveries = input.u64()?;
    [group.delivery_wheel, group.member_wheel] = <[Wheel; 2]>::read(input)?;
    group.counts = Wire::read(input)?;
    group.members = read_map(input)?;
    group.in_flight = read_map(input)?;
    for record in group.in_flight.values().filter(|record| record.member != ANYONE) {
        group.members.get_mut(&record.member).ok_or(Malformed)?.in_flight += 1;
    }
    group.available = read_map(input)?;
    group.delayed = read_map(input)?;
    group.dead = read_map(input)?;
    if version == POLICY_VERSION {
        read_policy(input, &mut group)?;
    }
    Ok((name, group))
}

/// Reads a map whose keys must be in ascending order.
fn read_map<T, M>(input: &mut Bytes) -> Result<M, Malformed>
where
    T: Wire<Error = Malformed>,
    M: FromIterator<(u64, T)>,
{
    let items = input.list(|input| Ok((input.u64()?, T::read(input)?)))?;
    let in_order = items.windows(2).all(|pair| pair[0].0 < pair[1].0);
    if in_order { Ok(items.into_iter().collect()) } else { Err(Malformed) }
}

/// Whether the state is consistent, that is, whether some sequence of commands could have produced
/// it.
fn is_consistent(group: &GroupState) -> bool {
    let GroupState { options, in_flight, available, delayed, dead, members, .. } = group;
    let are_known = group.delivered().iter().chain([&group.next]).is_sorted_by(|a, b| a < b);

    let with_members = in_flight.values().map(|record| &record.tried);
    let waiting = || available.values().chain(delayed.values().map(|record| &record.tried));
    let tried = with_members.clone().chain(waiting()).chain(dead.values());
    let are_numbered = tried.into_iter().all(|tried| {
        tried.tries <= options.tries_max && (1..=group.deliveries).contains(&tried.delivery)
    });
    let are_tried = with_members.clone().all(|tried| tried.tries > 0);
    let may_be_tried = waiting().all(|tried| tried.tries < options.tries_max);
    let wheels = [group.delivery_wheel.round, group.member_wheel.round];
    // A mirror may have any offsets, so neither the position nor the skipped offsets have a bound.
    let [counts @ .., _skipped] = group.counts.numbers();
    let counters = [group.id, group.deliveries].into_iter().chain(wheels);
    let mut counters = counters.chain(counts);
    let far_from_overflow = counters.all(|counter| counter < u64::MAX / 2);

    let names: BTreeSet<_> = members.values().map(|member| &member.name).collect();
    let are_members = members.len() <= MEMBERS_MAX
        && names.len() == members.len()
        && names.iter().all(|name| check_name(name).is_ok())
        && members.values().all(|member| member.in_flight <= PENDING_MAX);
    let turns = (!in_flight.is_empty() || !delayed.is_empty(), !members.is_empty());
    let turns = if group.clock.is_some() { (false, false) } else { turns };
    are_valid_with_index(options, &group.policy)
        && are_known
        && are_numbered
        && are_tried
        && may_be_tried
        && far_from_overflow
        && are_members
        && (group.delivery_wheel.is_turning, group.member_wheel.is_turning) == turns
}
