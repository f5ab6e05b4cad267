//! The wire format of the key-value store, checked against its documentation.

use std::time::Duration;

use bytes::Bytes;
use zmesh::kv::{
    Comparison, Condition, Entry, Event, Eviction, Failure, Field, InvalidCommand, KeyRange, Kind,
    Lease, Limits, Operation, Page, Position, Selection, Settled, State, StepResult, Transaction,
    Unmet, Usage,
};
use zmesh_commands::internals::*;
use zmesh_commands::kv::command::ceiling::Ceiling;
use zmesh_commands::kv::command::edit::{CollectionShape, Expiry, KvEdit, Step};
use zmesh_commands::kv::command::replies::{Lookup, Pinned};
use zmesh_commands::kv::command::{Annotation, Annotations, LogTime};
use zmesh_commands::kv::table::{
    ApplyEdit, AtLeast, ClearKey, CompactHistory, ExpireLease, GetEntries, GetEntry, GetEvents,
    GetHistory, GetRowEvents, GetState, GetUsage, GetValue, GrantLease, KeepLease, ListKeys,
    ListLeases, Logical, PinState, RevokeLease, SetCeiling, SetEviction, SetKey, SetLimits,
    Transact, UnpinState,
};
use zmesh_commands::kv::{EventQuery, Events, Response};
use zmesh_protocol::codec::{Row, Wire};

use super::{hex, table};

/// The tables of the key-value store, row by row.
#[test]
fn tables_of_the_store_have_the_bytes_of_the_code() {
    for (title, expected) in
        [("Commands of the store", kv_commands()), ("Queries of the store", kv_queries())]
    {
        check_examples(title, &expected);
    }
    check_examples("Answers of the store", &kv_answers());
    check_examples("Edits of the store", &kv_edits());
    check_examples("Logical queries of the store", &kv_logical());
    let rows = table("Failures of the store");
    let failures = kv_failures();
    assert_eq!(rows.len(), failures.len());
    for (row, failure) in rows.iter().zip(failures) {
        let bytes = Response::Failed { operation: 2, failure }.encode();
        assert_eq!(
            (row[0].as_str(), row[1].as_str()),
            (bytes[2].to_string().as_str(), failure.code().name())
        );
    }
}

fn check_examples(title: &str, expected: &[Bytes]) {
    let rows = table(title);
    let bytes: Vec<_> = expected.iter().map(|bytes| hex(bytes).replace(' ', "")).collect();
    let examples: Vec<_> = rows.iter().map(|row| row[2].clone()).collect();
    assert_eq!(examples, bytes, "{title}");
}

fn kv_commands() -> Vec<Bytes> {
    let key = Bytes::from_static(b"k");
    let value = Bytes::from_static(b"v");
    let of = |conditions: Vec<Condition>, then: Vec<Operation>| Transact {
        transaction: Transaction { conditions, then, otherwise: Vec::new() },
    };
    let when = |condition| of(vec![condition], Vec::new());
    let then = |operation| of(Vec::new(), vec![operation]);
    let number = Condition::Number {
        key: key.clone(),
        field: Field::Version,
        comparison: Comparison::Greater,
        number: 7,
    };
    let set = Operation::Set {
        key: key.clone(),
        value: value.clone(),
        lease: Some(5),
        wants_previous: true,
    };
    let commands = [
        SetKey { key: key.clone(), value: value.clone() }.request(),
        ClearKey { key: key.clone() }.request(),
        Transact { transaction: Transaction::default() }.request(),
        when(Condition::exists(key.clone())).request(),
        when(Condition::absent(key.clone())).request(),
        when(Condition::Held { key: key.clone(), token: 7 }).request(),
        when(number).request(),
        when(Condition::value(key.clone(), value)).request(),
        then(set).request(),
        then(Operation::Clear { key: key.clone(), wants_previous: false }).request(),
        then(Operation::ClearRange { range: KeyRange::prefix(key.clone()) }).request(),
        then(Operation::add(key.clone(), -1)).request(),
        then(Operation::get(key.clone())).request(),
        then(Operation::List { selection: Selection::first_page(KeyRange::key(key)) }).request(),
        GrantLease { ttl: Duration::from_secs(1) }.request(),
        KeepLease { lease: 5 }.request(),
        RevokeLease { lease: 5 }.request(),
        ExpireLease { lease: 5, kept: 7 }.request(),
        CompactHistory { revision: 7 }.request(),
        SetLimits { limits: Limits { bytes_max: 1, history_changes_max: 2, history_bytes_max: 3 } }
            .request(),
    ];
    commands.map(Result::unwrap).into()
}

fn kv_queries() -> Vec<Bytes> {
    let key = Bytes::from_static(b"k");
    let from = Position { revision: 7, ordinal: 1 };
    let events = EventQuery {
        range: KeyRange::all(),
        from,
        limit: 10,
        bytes_max: 256,
        wants_previous: true,
    };
    let selection =
        Selection { revision: 7, is_reverse: true, ..Selection::first_page(KeyRange::all()) };
    let queries = [
        GetValue { key: key.clone() }.request(),
        GetEntry { key: key.clone(), revision: 7 }.request(),
        ListKeys { selection }.request(),
        GetHistory { key: key.clone(), after: 7, limit: 10 }.request(),
        GetEvents { query: events }.request(),
        AtLeast { revision: 7, query: GetValue { key }.request().unwrap() }.request(),
        ListLeases { after: 5, limit: 10 }.request(),
        GetState {}.request(),
    ];
    queries.map(Result::unwrap).into()
}

fn kv_answers() -> Vec<Bytes> {
    let key = Bytes::from_static(b"k");
    let value = Bytes::from_static(b"v");
    let entry = Entry {
        key: key.clone(),
        value: value.clone(),
        revision: 7,
        created: 6,
        version: 2,
        lease: Some(5),
    };
    let page =
        Page { revision: 7, matched: 1, next: Some(key.clone()), entries: vec![entry.clone()] };
    let event = Event { revision: 7, key: key.clone(), entry: Some(entry.clone()), previous: None };
    let next = Position { revision: 8, ordinal: 0 };
    let events = Events { events: vec![event], next, revision: 7 };
    let settled = |results: Vec<StepResult>| {
        Response::Transaction(Settled { revision: 7, unmet: None, results })
    };
    let unmet = Some(Unmet { condition: 1, current: 6 });
    let lease = Lease { id: 5, ttl: Duration::from_secs(1), keys: 2 };
    let limits = Limits { bytes_max: 7, history_changes_max: 8, history_bytes_max: 9 };
    let state = State {
        revision: 1,
        first: 2,
        keys: 3,
        bytes: 4,
        history_changes: 5,
        history_bytes: 6,
        limits,
    };
    let answers = [
        Response::Done { revision: 7 },
        Response::Value { revision: 7, value },
        Response::Absent { revision: 7 },
        Response::Refused(InvalidCommand::Key),
        Response::Entry { revision: 7, entry: entry.clone() },
        Response::Page(page.clone()),
        Response::Events(events),
        Response::Transaction(Settled { revision: 7, unmet, results: Vec::new() }),
        settled(vec![StepResult::Added(-1)]),
        settled(vec![StepResult::Cleared { was_there: true, previous: None }]),
        settled(vec![StepResult::ClearedRange { cleared: 3, has_more: false }]),
        settled(vec![StepResult::Got(Some(entry))]),
        settled(vec![StepResult::Listed(page)]),
        settled(vec![StepResult::Set { previous: None }]),
        Response::Leases { revision: 7, leases: vec![lease] },
        Response::State(state),
        Response::Failed { operation: 2, failure: Failure::Compacted { first: 7 } },
    ];
    answers.iter().map(Response::encode).collect()
}

fn kv_edits() -> Vec<Bytes> {
    let [key, part, value] = ["k", "p", "v"].map(Bytes::from);
    let then =
        |step| ApplyEdit { edit: KvEdit { then: vec![step], ..KvEdit::default() } }.request();
    let expire = |expiry| then(Step::Expire { key: key.clone(), expiry });
    let shape = CollectionShape { kind: Kind::Hash, length: 1, head: 0 };
    let elements = vec![(part.clone(), Some(value.clone()))];
    let commands = [
        ApplyEdit { edit: KvEdit::default() }.request(),
        then(Step::Operation(Operation::get(key.clone()))),
        expire(Expiry::After(Duration::from_secs(1))),
        expire(Expiry::At(1_000)),
        expire(Expiry::Never),
        then(Step::Stage { id: 7, is_first: true, elements: vec![(part, value)] }),
        then(Step::Discard { id: 7 }),
        then(Step::ClearAll { range: KeyRange::prefix("a") }),
        then(Step::Publish { key: key.clone(), shape, id: 7 }),
        then(Step::Patch { key: key.clone(), shape, elements, trims: Vec::new() }),
        PinState { id: 7 }.request(),
        UnpinState { id: 7 }.request(),
        SetEviction { eviction: Eviction::Expiring }.request(),
        SetCeiling { ceiling: Some(Ceiling { bytes: 7, is_explicit: false }) }.request(),
    ];
    commands.map(Result::unwrap).into()
}

fn kv_logical() -> Vec<Bytes> {
    let [key, value] = ["k", "v"].map(Bytes::from);
    let query = GetEntry { key: key.clone(), revision: 0 }.request().unwrap();
    let range = KeyRange::all();
    let from = Position { revision: 7, ordinal: 1 };
    let events = EventQuery { range, from, limit: 10, bytes_max: 256, wants_previous: true };
    let entries = GetEntries { as_of: 1_000, at_least: 6, revision: 7, keys: vec![key.clone()] };
    let time = LogTime { now: 1_000, ahead: 0 };
    let entry = Entry { key, value, revision: 7, created: 6, version: 2, lease: None };
    let annotation = Annotation { position: 0, kind: Kind::String, expiry: Some(3_000), length: 0 };
    let response = Lookup::Found { revision: 7, entry };
    let mut usage = Usage::default();
    usage.expiring = 1;
    usage.leases = 2;
    usage.evicted = 3;
    usage.reserve_bytes = 4;
    usage.time = time;
    usage.is_full = true;
    usage.state.limits = Limits { bytes_max: 7, history_changes_max: 8, history_bytes_max: 9 };
    vec![
        Logical { as_of: 0, query }.request().unwrap(),
        GetRowEvents { query: events }.request().unwrap(),
        GetUsage {}.request().unwrap(),
        entries.request().unwrap(),
        Annotations { time, entries: vec![annotation] }.attach::<GetEntry>(&response),
        Pinned { revision: 7, time }.to_bytes(),
        usage.encode(),
    ]
}

fn kv_failures() -> [Failure; 14] {
    [
        Failure::Behind { revision: 1 },
        Failure::Compacted { first: 1 },
        Failure::Fenced,
        Failure::LeaseFull,
        Failure::LeaseUnknown { lease: 1 },
        Failure::NotNumber,
        Failure::Quota { bytes_max: 1 },
        Failure::ResultsTooLarge,
        Failure::NoCollection { step: 1 },
        Failure::Outdated,
        Failure::WrongType { kind: Kind::Hash },
        Failure::FeedExists,
        Failure::FeedsFull,
        Failure::RangeTooLarge { keys_max: 1 },
    ]
}
