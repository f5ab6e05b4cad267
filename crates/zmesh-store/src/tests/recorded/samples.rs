//! One or more samples of every command, query and response of the store.

use std::time::Duration;

use bytes::Bytes;
use zmesh_commands::internals::*;
use zmesh_commands::log::schedule::Due;
use zmesh_protocol::access::Change;
use zmesh_protocol::access::amendment::Amendment;

use crate::codec::{Encoding, Row, Wire};
use crate::kv::command::ceiling::Ceiling;
use crate::kv::command::edit::{CollectionShape, Expiry, KvEdit, LargeEdit, Step};
use crate::kv::command::outbox::{
    Backlog, BacklogList, ClaimedJob, DelayedParcel, Feed, GroupId, Lane, LaneEntry, LaneItem,
    LanePage, OutboxResponse, Output, Transacted,
};
use crate::kv::command::policy::PolicyCommand;
use crate::kv::command::replies::{Lookup, Pinned};
use crate::kv::command::{
    Annotation, Annotations, Comparison, Condition, Entry, Event, EventQuery, Events, Eviction,
    Failure, Field, InvalidCommand, KEY_BYTES_MAX, KeyRange, Kind, Lease, Limits, LogTime,
    Operation, Page, Position, Response, Selection, Settled, State, StepResult, Transaction, Unmet,
    Usage, VALUE_BYTES_MAX, ValueWriter,
};
use crate::kv::table::*;
use crate::log::Record;
use crate::log::relayed::{Parcel, Run};
use crate::redis::batch::RedisBatch;

pub(super) const NOW: u64 = 1_800_000_000_000;

const K: Bytes = Bytes::from_static(b"k");
const V: Bytes = Bytes::from_static(b"v");
const TOPIC: Bytes = Bytes::from_static(b"t");

/// Valid commands. The first grants the lease 1.
pub(super) fn commands() -> Vec<Bytes> {
    let mut all = [native_commands(), edits(), outbox_commands(), batches()].concat();
    let change = PolicyCommand::Change { by: "me".into(), changes: vec![Change::Enforce(false)] };
    all.extend([change, PolicyCommand::Audited(7)].map(|command| bytes(ChangePolicy { command })));
    all.extend([&all[0], &all[1], &batches()[0]].map(|command| restricted(command)));
    all
}

fn native_commands() -> Vec<Bytes> {
    let field = Field::Version;
    let comparison = Comparison::Greater;
    let conditions = vec![
        Condition::exists(K),
        Condition::absent("x"),
        Condition::Number { key: K, field, comparison, number: 0 },
        Condition::value(K, V),
    ];
    let then = vec![
        Operation::Set { key: "l".into(), value: V, lease: Some(1), wants_previous: true },
        Operation::Clear { key: "x".into(), wants_previous: true },
        Operation::ClearRange { range: KeyRange::prefix("y") },
    ];
    let list = Operation::List { selection: Selection::first_page(KeyRange::key(K)) };
    let others = vec![Operation::add("n", -1), Operation::get(K), list];
    let transaction = |conditions, then, otherwise| Transact {
        transaction: Transaction { conditions, then, otherwise },
    };
    vec![
        bytes(GrantLease { ttl: Duration::from_secs(9) }),
        bytes(SetKey { key: K, value: V }),
        bytes(ClearKey { key: "x".into() }),
        bytes(transaction(conditions, then, Vec::new())),
        bytes(transaction(vec![Condition::absent(K)], Vec::new(), others)),
        bytes(transaction(vec![Condition::Held { key: K, token: 7 }], Vec::new(), Vec::new())),
        bytes(KeepLease { lease: 1 }),
        bytes(ExpireLease { lease: 1, kept: 2 }),
        bytes(RevokeLease { lease: 2 }),
        bytes(CompactHistory { revision: 1 }),
        bytes(SetLimits { limits: Limits { history_changes_max: 9_000, ..Limits::default() } }),
        bytes(SetKey { key: "_mirror/keys/m".into(), value: V }),
        bytes(SetKey { key: "m1".into(), value: V }),
    ]
}

fn edits() -> Vec<Bytes> {
    let edit = |then| bytes(ApplyEdit { edit: KvEdit { then, ..KvEdit::default() } });
    let expire = |expiry| Step::Expire { key: K, expiry };
    let key = Bytes::from("h");
    let shape = CollectionShape { kind: Kind::Hash, length: 1, head: 0 };
    let elements = vec![(K, Some(V)), (V, None)];
    let trims = vec![("a".into(), "b".into())];
    vec![
        bytes(ApplyEdit {
            edit: KvEdit {
                conditions: vec![Condition::value(K, V)],
                then: vec![expire(Expiry::Never), expire(Expiry::At(NOW + 9))],
                otherwise: vec![Step::Operation(Operation::get(K))],
            },
        }),
        edit(vec![expire(Expiry::After(Duration::from_micros(200_001)))]),
        edit(vec![Step::Stage { id: 7, is_first: true, elements: vec![(K, V)] }]),
        edit(vec![Step::Publish { key: key.clone(), shape, id: 7 }, Step::Discard { id: 8 }]),
        edit(vec![Step::Patch { key, shape, elements, trims }]),
        edit(vec![Step::ClearAll { range: KeyRange::prefix("y") }]),
        bytes(PinState { id: 7 }),
        bytes(UnpinState { id: 8 }),
        bytes(SetEviction { eviction: Eviction::Expiring }),
        bytes(SetCeiling { ceiling: None }),
        bytes(SetCeiling { ceiling: Some(Ceiling { bytes: 1 << 30, is_explicit: true }) }),
    ]
}

fn outbox_commands() -> Vec<Bytes> {
    let outputs = [Output { parcels: vec![parcel()], jobs: vec![job()] }, Output::default()];
    let edit = KvEdit { then: vec![Step::Operation(Operation::set("o", V))], ..KvEdit::default() };
    let runs = vec![Run { epoch: 1, offsets: 8..9 }];
    let acks = Lane { topic: TOPIC, is_acks: true };
    vec![
        bytes(TransactOutbox { source: 5, checked: 6, edit, outputs }),
        bytes(CheckFeed { feed: feed() }),
        bytes(AddFeed { source: 5, feed: feed() }),
        bytes(CopyKeys { topic: TOPIC }),
        bytes(DeleteFeed { name: "e".into() }),
        bytes(ConfirmEntries { lane: acks, through: 3, settled: vec![(group(), runs.clone())] }),
        bytes(BlockLane { lane: Lane::records(TOPIC), reason: "no".into() }),
        bytes(ForgetGroup { group: GroupId { id: 2, ..group() } }),
        bytes(DiscardRecords { topic: TOPIC, revision: 1 }),
        bytes(RestoreParcel { source: 5, origin: 6, sequence: 7, parcel: parcel() }),
        bytes(AddProcessed { group: group(), runs }),
    ]
}

fn batches() -> Vec<Bytes> {
    let transaction = RedisBatch { watched: Some(vec![(0, "x".into())]), ..batch("incr c") };
    let selecting = RedisBatch { database: Some(1), is_resp3: true, ..batch("set k v;get k") };
    let scripted = [21, 22].map(|opcode| [&[opcode], &batch("del x").encode()[..]].concat().into());
    let batches = [batch("set r v ex 9;rpush q a;get r"), transaction, selecting];
    batches.iter().map(RedisBatch::encode).chain(scripted).collect()
}

/// Valid commands that feature level 6 has added.
pub(super) fn commands_of_level_6() -> Vec<Bytes> {
    use crate::kv::command::schedules::{ScheduleId, ScheduleProgress, StoredSchedule, Timing};
    let id = || ScheduleId { topic: "t".to_owned(), name: "nightly".to_owned() };
    let timing = Timing::cron("0 3 * * *", "UTC");
    let progress = ScheduleProgress::default();
    let schedule = StoredSchedule {
        id: id(),
        timing,
        skips_overlap: true,
        record: parcel().records,
        progress,
    };
    let of_jobs = vec![
        bytes(DeclareSchedule { source: 5, is_restored: false, schedule }),
        bytes(DeleteSchedule { id: id() }),
        bytes(AdvanceSchedule { id: id(), revision: 7, progress, run: Some(parcel()) }),
        bytes(FenceGroup { group: group() }),
    ];
    [large_edits(), of_jobs].concat()
}

pub(super) fn queries_of_level_6() -> Vec<Bytes> {
    vec![
        bytes(ListSchedules { prefix: TOPIC, from: TOPIC, changed_after: 1, with_records: true }),
        bytes(LastDeclaration { seen: 1 }),
        bytes(CheckTiming {
            timing: crate::kv::command::schedules::Timing::Every { millis: 1_000 },
        }),
    ]
}

pub(super) fn commands_of_level_8() -> Vec<Bytes> {
    let then = vec![Step::SetCopy { key: K, value: V, writer: ValueWriter::Redis }];
    vec![bytes(ApplyEdit { edit: KvEdit { then, ..KvEdit::default() } })]
}

pub(super) fn queries_of_level_8() -> Vec<Bytes> {
    let query = bytes(ListKeys { selection: Selection::of(KeyRange::all()) });
    vec![bytes(WithWriters { query }), bytes(AwaitRelay { topic: TOPIC, revision: 1 })]
}

fn large_edits() -> Vec<Bytes> {
    let steps = [Operation::set("p", V), Operation::clear("q")].map(Step::Operation).into();
    vec![bytes(ApplyLargeEdit {
        edit: LargeEdit { conditions: vec![Condition::absent("z")], steps },
    })]
}

/// Valid commands that feature level 5 has added. They leave a batch in the spool, with the id 1.
pub(super) fn commands_of_level_5() -> Vec<Bytes> {
    let edit = KvEdit { then: vec![Step::Operation(Operation::set("p", V))], ..KvEdit::default() };
    let outputs = [Output::default(), Output::default()];
    let base = TransactOutbox { source: 5, checked: 6, edit: edit.clone(), outputs };
    let delayed = [vec![DelayedParcel { due: Due::After(9), parcel: parcel() }], Vec::new()];
    let restore = RestoreParcel { source: 5, origin: 6, sequence: 8, parcel: parcel() };
    let spooling = RedisBatch { allows_spooling: true, ..batch("sadd s a") }.encode();
    vec![
        bytes(RestoreEdit { edit }),
        bytes(DiscardDelayed { topic: TOPIC }),
        bytes(TransactJobs { revocations: vec![(group(), 1)], delayed, base }),
        bytes(RestoreDelayed { due: NOW + 9, restore }),
        bytes(AmendPolicy { amendment: Amendment { by: "me".into(), ..Amendment::default() } }),
        bytes(RunSpooled { id: 1, seed: 7 }),
        bytes(RunSpooledScripted { id: 1, seed: 7 }),
        bytes(RunSpooledPrepared { id: 1 }),
        bytes(DropSpooled { id: 1 }),
        bytes(CancelScript { script: 7 }),
        bytes(SpoolPart { id: 1, offset: 0, bytes: spooling.clone() }),
        spooling,
    ]
}

pub(super) fn queries_of_level_5() -> Vec<Bytes> {
    let get = bytes(Logical { as_of: 0, query: bytes(GetValue { key: K }) });
    let part = [&u32::try_from(get.len()).unwrap().to_le_bytes()[..], &get].concat();
    vec![
        bytes(FindScript {}),
        bytes(KillFoundScript { script: 7 }),
        bytes(ReadSpooled { id: 1, offset: 2 }),
        bytes(CountLimited {}),
        bytes(CountDelayed {}),
        bytes(ListProcessed { revision: 0 }),
        bytes(GetStoredPolicy {}),
        bytes(MergedQueries { parts: part.repeat(2).into() }),
    ]
}

/// Commands that exceed a limit, or two.
pub(super) fn excessive_commands() -> Vec<Bytes> {
    let key = vec![b'k'; KEY_BYTES_MAX + 1];
    let value = vec![0; VALUE_BYTES_MAX + 1];
    let long = [&[1, 16], &key[..]].concat();
    let large = [&[1, 0, 128, 0], &value[..]].concat();
    let get = &[5, 1, 0, b'k'];
    let parcel = [&[1, b't', 0][..], &[0; 8]].concat();
    let all: [&[&[u8]]; _] = [
        &[&[1, 1, 16, 0, 0], &key],
        &[&[1, 0, 0, 0, 0], &value],
        &[&[2], &key],
        &[&[3, 1, 1], &long, &[0, 0]],
        &[&[3, 1, 5, 0, 0, 1], &large, &[0, 0]],
        &[&[3, 0, 1, 3, 2, 16, 0], &key, &[0, 0, 0]],
        &[&[3, 0, 129], &get.repeat(129), &[0]],
        &[&[12, 0, 255], &get.repeat(255), &[1], get],
        &[&[12, 0, 2, 12, 0, 0, 0, 0], get, &[0]],
        &[&[12, 0, 1, 5, 8, 0], b"\xffredis/a", &[0]],
        &[&[12, 0, 1, 7], &long, &[0; 10]],
        &[&[17], &[0; 19], &[1, 4, 0, 0], &parcel.repeat(1_025), &[0; 12]],
        &[&[18, 3, 1, b'f', 1, b't'], &long, &[0; 5]],
        &[&[19, 1, 1, b't', 0, 1, 2], &key[..513]],
    ];
    all.map(|parts| parts.concat().into()).into()
}

pub(super) fn queries() -> Vec<Bytes> {
    let range = KeyRange::between("a", "z");
    let from = Position { revision: 2, ordinal: 0 };
    let events = EventQuery { range, from, limit: 3, bytes_max: 256, wants_previous: true };
    let range = KeyRange::between("a", "z");
    let mut all = vec![
        bytes(GetValue { key: K }),
        bytes(GetEntry { key: K, revision: 2 }),
        bytes(ListKeys {
            selection: Selection { limit: 2, is_reverse: true, ..Selection::first_page(range) },
        }),
        bytes(GetHistory { key: K, after: 1, limit: 2 }),
        bytes(GetEvents { query: events.clone() }),
        bytes(AtLeast { revision: 2, query: bytes(GetValue { key: K }) }),
        bytes(ListLeases { after: 0, limit: 2 }),
        bytes(GetState {}),
    ];
    all.extend(all.clone().into_iter().map(|query| bytes(Logical { as_of: 0, query })));
    all.extend([
        bytes(GetRowEvents { query: events }),
        bytes(GetUsage {}),
        bytes(GetEntries { as_of: 1, at_least: 2, revision: 0, keys: vec![K, "h".into()] }),
        bytes(ListBacklogs { after: 1 }),
        bytes(ReadLane { lane: Lane::records(TOPIC), after: 1 }),
        bytes(ReadLane { lane: Lane { topic: TOPIC, is_acks: true }, after: 1 }),
        bytes(ListFeeds {}),
        bytes(ListProcessors {}),
        batch("get k;keys *").encode(),
        batch("blpop x 1").encode(),
        bytes(KillScript {}),
        bytes(GetPolicy {}),
    ]);
    all.extend([2, 12, 19, 22, 24, 26].map(|at| restricted(&all[at])));
    all.push([&[1], &[b'k'; KEY_BYTES_MAX + 1][..]].concat().into());
    all.push([&[15], &[0; 24][..], &[17, 39, 0, 0], &[1, 0, b'k'].repeat(10_001)].concat().into());
    all
}

pub(super) fn responses() -> Vec<Bytes> {
    let time = LogTime { now: 1_000, ahead: 2 };
    let annotation = Annotation { position: 1, kind: Kind::Set, expiry: Some(3_000), length: 4 };
    let response = Lookup::Absent { revision: 7 };
    let mut usage = Usage::default();
    let mut all = [native_responses(), failures()].concat();
    usage.expiring = 1;
    usage.leases = 2;
    usage.evicted = 3;
    usage.expired = 4;
    usage.time = time;
    usage.is_full = true;
    usage.reserve_bytes = 5;
    all.push(usage.encode());
    usage.ceiling = Some(Ceiling { bytes: 7, is_explicit: false });
    usage.configured_limits = Some(Limits::default());
    all.extend([usage.encode(), Pinned { revision: 7, time }.to_bytes()]);
    all.push(Annotations { time, entries: vec![annotation] }.attach::<GetEntry>(&response));
    // Outcomes of Redis commands: blocked, and failed with a publication and lookups.
    let words = &[1, 0, 0, 0, 1, 0, 0, 0, b'w'][..];
    let number = &[7, 0, 0, 0, 0, 0, 0, 0][..];
    let blocked = [&[11], words, &words[..4], number, &words[4..], &[5], number, words, words];
    let failed = [&[11], words, &[0, 0, 0, 0, 4], &words[4..], &words[..4], words, number];
    all.extend([blocked.concat().into(), failed.concat().into()]);
    [all, outbox_responses()].concat()
}

fn native_responses() -> Vec<Bytes> {
    let entry = Entry { key: K, value: V, revision: 7, created: 6, version: 2, lease: Some(5) };
    let page = Page { revision: 7, matched: 1, next: Some(K), entries: vec![entry.clone()] };
    let event = Event { revision: 7, key: K, entry: None, previous: Some(entry.clone()) };
    let next = Position { revision: 8, ordinal: 1 };
    let results = vec![
        StepResult::Added(-1),
        StepResult::Cleared { was_there: true, previous: None },
        StepResult::ClearedRange { cleared: 3, has_more: false },
        StepResult::Got(Some(entry.clone())),
        StepResult::Listed(Page::default()),
        StepResult::Set { previous: None },
    ];
    let unmet = Some(Unmet { condition: 1, current: 6 });
    let ttl = Duration::from_secs(1);
    let responses = [
        Response::Done { revision: 7 },
        Response::Value { revision: 7, value: V },
        Response::Absent { revision: 7 },
        Response::Entry { revision: 7, entry },
        Response::Page(page),
        Response::Events(Events { events: vec![event], next, revision: 7 }),
        Response::Transaction(Settled { revision: 7, unmet, results }),
        Response::Leases { revision: 7, leases: vec![Lease { id: 5, ttl, keys: 2 }] },
        Response::State(State { revision: 1, first: 2, keys: 3, bytes: 4, ..State::default() }),
    ];
    responses.map(|it| it.encode()).into()
}

fn failures() -> Vec<Bytes> {
    use InvalidCommand::{Key, Name, Outputs, Reserved, TooMany, Truncated, Ttl, Unknown, Value};
    let reasons = [Key, Truncated, Unknown, Value, TooMany, Reserved, Ttl, Name, Outputs];
    let failures = [
        Failure::Behind { revision: 7 },
        Failure::Compacted { first: 7 },
        Failure::Fenced,
        Failure::Mirrored,
        Failure::LeaseFull,
        Failure::LeaseUnknown { lease: 7 },
        Failure::NotNumber,
        Failure::Quota { bytes_max: 7 },
        Failure::ResultsTooLarge,
        Failure::NoCollection { step: 7 },
        Failure::Outdated,
        Failure::WrongType { kind: Kind::Stream },
        Failure::FeedExists,
        Failure::FeedsFull,
    ];
    let failed = failures.map(|failure| Response::Failed { operation: 2, failure });
    reasons.map(Response::Refused).iter().chain(&failed).map(Response::encode).collect()
}

fn outbox_responses() -> Vec<Bytes> {
    let backlog = Backlog {
        topic: "t".into(),
        records: 1,
        acks: 2,
        bytes: 3,
        oldest_ms: 4,
        is_copying: true,
        blocked: Some("no".into()),
    };
    let items = [LaneItem::Records(parcel()), LaneItem::Change(parcel()), LaneItem::Ack(job())];
    let entries = items.map(|item| (7, LaneEntry { time: 8, item })).into();
    let settled = Settled { revision: 7, unmet: None, results: Vec::new() };
    vec![
        BacklogList { revision: 7, backlogs: vec![backlog] }.to_bytes(),
        LanePage { source: 5, is_copying: true, reason: "no".into(), entries }.to_bytes(),
        <ListFeeds as Row>::Reply::encode(&vec![feed()]),
        <ListProcessors as Row>::Reply::encode(&vec![group()]),
        Transacted::Committed { source: 5, settled }.to_bytes(),
        Transacted::Processed { revision: 7, positions: vec![1] }.to_bytes(),
        OutboxResponse { removed: 7 }.to_bytes(),
        Transacted::Unchecked { revision: 7 }.to_bytes(),
    ]
}

fn bytes(row: impl Row<Error = InvalidCommand>) -> Bytes {
    row.request().unwrap()
}

/// Puts a restriction before an operation: the keys from `a` to `p` and all topics, with a quota.
fn restricted(operation: &[u8]) -> Bytes {
    let keys = b"\x01\0\0\0\x01\0\0\0a\x01\0\0\0p";
    let all = b"\x01\0\0\0\0\0\0\0\0\0\0\0";
    let quota = [&[1, 0, 0, 0][..], &9_000_u64.to_le_bytes(), keys].concat();
    let own = [&7_u64.to_le_bytes()[..], keys, keys, all, &quota].concat();
    [&[30, u8::try_from(own.len()).unwrap(), 0, 0, 0], &own[..], operation].concat().into()
}

/// A batch of commands that are separated by `;`.
fn batch(text: &'static str) -> RedisBatch {
    let commands = text.split(';').map(|line| line.split(' ').map(Bytes::from).collect()).collect();
    RedisBatch { now: NOW, seed: 1, commands, ..RedisBatch::default() }
}

fn parcel() -> Parcel {
    Parcel::new(TOPIC, true, &[Record::with_key(K, V).into()]).unwrap()
}

fn group() -> GroupId {
    GroupId { topic: TOPIC, name: "g".into(), id: 3 }
}

fn job() -> ClaimedJob {
    ClaimedJob { group: group(), epoch: 1, offset: 4 }
}

fn feed() -> Feed {
    let mut feed = Feed::new("f".into(), "t".into(), K, 999);
    feed.copying = Some(K);
    feed
}
