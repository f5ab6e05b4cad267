//! Encoding tests: commands, queries and responses round-trip, and invalid input is rejected.

use std::time::Duration;

use bytes::Bytes;
use proptest::prelude::*;

use super::*;
use crate::codec::{Feature, Row};
use crate::kv::table::{
    AtLeast, ClearKey, CompactHistory, ExpireLease, GetEntries, GetEntry, GetEvents, GetHistory,
    GetState, GetValue, GrantLease, KEYS_MAX, KeepLease, ListKeys, ListLeases, RevokeLease, SetKey,
    SetLimits, StoreCommand, StoreQuery, Transact,
};

fn read_command(bytes: &Bytes) -> Result<StoreCommand, InvalidCommand> {
    StoreCommand::read(bytes, |feature| feature == Feature::Initial)
}

fn read_query(bytes: &Bytes) -> Result<StoreQuery, InvalidCommand> {
    StoreQuery::read(bytes, |feature| feature == Feature::Initial)
}

fn set(key: usize, value: usize) -> Result<Bytes, InvalidCommand> {
    SetKey { key: vec![b'k'; key].into(), value: vec![b'v'; value].into() }.request()
}

/// Checks both sides of each limit, because accepted commands persist in the log.
#[test]
fn limits_hold_on_both_sides() {
    assert!(set(1, 0).is_ok());
    assert!(set(KEY_BYTES_MAX, 0).is_ok());
    assert!(set(1, VALUE_BYTES_MAX).is_ok());
    assert_eq!(set(0, 1), Err(InvalidCommand::Key));
    assert_eq!(set(KEY_BYTES_MAX + 1, 1), Err(InvalidCommand::Key));
    assert_eq!(set(1, VALUE_BYTES_MAX + 1), Err(InvalidCommand::Value));
    assert_eq!(read_query(&Bytes::from_static(&[1])), Err(InvalidCommand::Key));
    assert_eq!(read_command(&Bytes::new()), Err(InvalidCommand::Truncated));
    assert_eq!(read_command(&Bytes::from_static(&[99])), Err(InvalidCommand::Unknown));
    let long = Bytes::from_static(&[1, 255, 255, 255, 255, b'k']);
    assert_eq!(read_command(&long), Err(InvalidCommand::Truncated));
}

/// A transaction is one log entry, so conditions and operations share one limit.
#[test]
fn transaction_size_is_limited() {
    let with = |conditions: usize, then: usize| {
        let key = Bytes::from_static(b"k");
        let condition = Condition::Exists { key: key.clone() };
        Transact {
            transaction: Transaction {
                conditions: vec![condition; conditions],
                then: vec![Operation::Get { key }; then],
                otherwise: Vec::new(),
            },
        }
    };
    assert!(with(1, OPERATIONS_MAX - 1).request().is_ok());
    assert_eq!(with(1, OPERATIONS_MAX).request(), Err(InvalidCommand::TooMany));
}

#[test]
fn only_a_complete_entries_query_within_the_limits_is_decoded() {
    let query = |keys: Vec<Bytes>| GetEntries { as_of: 1, at_least: 2, revision: 3, keys };
    let valid = query(vec!["a".into(), "bc".into()]);
    let bytes = valid.to_bytes();
    assert_eq!(GetEntries::from_bytes(bytes.clone()), Ok(valid));
    assert!((0..bytes.len()).all(|end| GetEntries::from_bytes(bytes.slice(..end)).is_err()));
    let unnamed = query(vec![Bytes::new()]);
    let too_many = query(vec!["a".into(); KEYS_MAX + 1]);
    assert_eq!(unnamed.request(), Err(InvalidCommand::Key));
    assert_eq!(too_many.request(), Err(InvalidCommand::TooMany));
    assert!([unnamed, too_many].iter().all(|it| GetEntries::from_bytes(it.to_bytes()).is_err()));
}

fn bytes(least: usize) -> impl Strategy<Value = Bytes> {
    prop::collection::vec(any::<u8>(), least..8).prop_map(Bytes::from)
}

fn range() -> impl Strategy<Value = KeyRange> {
    (bytes(0), bytes(0)).prop_map(|(start, end)| KeyRange::between(start, end))
}

fn selection(revision: impl Strategy<Value = u64>) -> impl Strategy<Value = Selection> {
    (range(), revision, any::<(u32, u32, bool, bool, bool)>()).prop_map(
        |(range, revision, (limit, bytes_max, keys_only, is_reverse, count_only))| Selection {
            range,
            revision,
            limit,
            bytes_max,
            keys_only,
            is_reverse,
            count_only,
        },
    )
}

fn condition() -> impl Strategy<Value = Condition> {
    let field =
        prop::sample::select(vec![Field::Created, Field::Lease, Field::Revision, Field::Version]);
    let comparison = prop::sample::select(vec![
        Comparison::Equal,
        Comparison::Greater,
        Comparison::Less,
        Comparison::NotEqual,
    ]);
    prop_oneof![
        bytes(1).prop_map(|key| Condition::Absent { key }),
        bytes(1).prop_map(|key| Condition::Exists { key }),
        (bytes(1), any::<u64>()).prop_map(|(key, token)| Condition::Held { key, token }),
        (bytes(1), field, comparison, any::<u64>()).prop_map(|(key, field, comparison, number)| {
            Condition::Number { key, field, comparison, number }
        }),
        (bytes(1), any::<bool>(), bytes(0))
            .prop_map(|(key, is_equal, value)| { Condition::Value { key, is_equal, value } }),
    ]
}

fn operation() -> impl Strategy<Value = Operation> {
    let lease = prop::option::of(1..u64::MAX);
    prop_oneof![
        (bytes(1), any::<i64>()).prop_map(|(key, delta)| Operation::Add { key, delta }),
        (bytes(1), any::<bool>())
            .prop_map(|(key, wants_previous)| Operation::Clear { key, wants_previous }),
        range().prop_map(|range| Operation::ClearRange { range }),
        bytes(1).prop_map(|key| Operation::Get { key }),
        selection(Just(0)).prop_map(|selection| Operation::List { selection }),
        (bytes(1), bytes(0), lease, any::<bool>()).prop_map(
            |(key, value, lease, wants_previous)| Operation::Set {
                key,
                value,
                lease,
                wants_previous
            }
        ),
    ]
}

fn command() -> impl Strategy<Value = StoreCommand> {
    let operations = || prop::collection::vec(operation(), 0..4);
    prop_oneof![
        bytes(1).prop_map(|key| StoreCommand::ClearKey(ClearKey { key })),
        any::<u64>().prop_map(|revision| StoreCommand::CompactHistory(CompactHistory { revision })),
        any::<(u64, u64)>()
            .prop_map(|(lease, kept)| StoreCommand::ExpireLease(ExpireLease { lease, kept })),
        any::<u64>().prop_map(|ttl| StoreCommand::GrantLease(GrantLease {
            ttl: Duration::from_millis(ttl)
        })),
        any::<u64>().prop_map(|lease| StoreCommand::KeepLease(KeepLease { lease })),
        any::<[u64; 3]>().prop_map(|[bytes_max, history_changes_max, history_bytes_max]| {
            let limits = Limits { bytes_max, history_changes_max, history_bytes_max };
            StoreCommand::SetLimits(SetLimits { limits })
        }),
        any::<u64>().prop_map(|lease| StoreCommand::RevokeLease(RevokeLease { lease })),
        (bytes(1), bytes(0)).prop_map(|(key, value)| StoreCommand::SetKey(SetKey { key, value })),
        (prop::collection::vec(condition(), 0..4), operations(), operations()).prop_map(
            |(conditions, then, otherwise)| {
                let transaction = Transaction { conditions, then, otherwise };
                StoreCommand::Transact(Transact { transaction })
            }
        ),
    ]
}

fn query() -> impl Strategy<Value = StoreQuery> {
    let events = (range(), any::<(u64, u32, u32, u32, bool)>()).prop_map(|(range, numbers)| {
        let (revision, ordinal, limit, bytes_max, wants_previous) = numbers;
        let from = Position { revision, ordinal };
        let query = EventQuery { range, from, limit, bytes_max, wants_previous };
        StoreQuery::GetEvents(GetEvents { query })
    });
    let entry = || (bytes(1), any::<u64>()).prop_map(|(key, revision)| GetEntry { key, revision });
    let at_least = (any::<u64>(), entry()).prop_map(|(revision, inner)| {
        StoreQuery::AtLeast(AtLeast { revision, query: inner.request().unwrap() })
    });
    prop_oneof![
        at_least,
        entry().prop_map(StoreQuery::GetEntry),
        events,
        bytes(1).prop_map(|key| StoreQuery::GetValue(GetValue { key })),
        (bytes(1), any::<u64>(), any::<u32>()).prop_map(|(key, after, limit)| {
            StoreQuery::GetHistory(GetHistory { key, after, limit })
        }),
        any::<(u64, u32)>()
            .prop_map(|(after, limit)| StoreQuery::ListLeases(ListLeases { after, limit })),
        selection(any::<u64>()).prop_map(|selection| StoreQuery::ListKeys(ListKeys { selection })),
        Just(StoreQuery::GetState(GetState {})),
    ]
}

fn entry() -> impl Strategy<Value = Entry> {
    (bytes(1), bytes(0), any::<[u64; 3]>(), prop::option::of(1..u64::MAX)).prop_map(
        |(key, value, [revision, created, version], lease)| Entry {
            key,
            value,
            revision,
            created,
            version,
            lease,
        },
    )
}

fn page() -> impl Strategy<Value = Page> {
    let entries = prop::collection::vec(entry(), 0..3);
    (any::<u64>(), any::<u64>(), prop::option::of(bytes(1)), entries)
        .prop_map(|(revision, matched, next, entries)| Page { revision, matched, next, entries })
}

fn result() -> impl Strategy<Value = StepResult> {
    let optional = || prop::option::of(entry());
    prop_oneof![
        any::<i64>().prop_map(StepResult::Added),
        (any::<bool>(), optional())
            .prop_map(|(was_there, previous)| StepResult::Cleared { was_there, previous }),
        any::<(u32, bool)>()
            .prop_map(|(cleared, has_more)| StepResult::ClearedRange { cleared, has_more }),
        optional().prop_map(StepResult::Got),
        page().prop_map(StepResult::Listed),
        optional().prop_map(|previous| StepResult::Set { previous }),
    ]
}

fn failure() -> impl Strategy<Value = Failure> {
    prop_oneof![
        any::<u64>().prop_map(|revision| Failure::Behind { revision }),
        any::<u64>().prop_map(|first| Failure::Compacted { first }),
        Just(Failure::Fenced),
        Just(Failure::LeaseFull),
        any::<u64>().prop_map(|lease| Failure::LeaseUnknown { lease }),
        Just(Failure::NotNumber),
        any::<u64>().prop_map(|bytes_max| Failure::Quota { bytes_max }),
        Just(Failure::ResultsTooLarge),
    ]
}

fn response() -> impl Strategy<Value = Response> {
    let optional = || prop::option::of(entry());
    let event = (any::<u64>(), bytes(1), optional(), optional())
        .prop_map(|(revision, key, entry, previous)| Event { revision, key, entry, previous });
    let events = (any::<(u64, u32, u64)>(), prop::collection::vec(event, 0..3)).prop_map(
        |((at, ordinal, revision), events)| {
            let next = Position { revision: at, ordinal };
            Response::Events(Events { events, next, revision })
        },
    );
    let lease = any::<[u64; 3]>().prop_map(|[id, ttl, keys]| Lease {
        id,
        ttl: Duration::from_millis(ttl),
        keys,
    });
    let unmet = prop::option::of(
        any::<(u8, u64)>().prop_map(|(condition, current)| Unmet { condition, current }),
    );
    prop_oneof![
        any::<u64>().prop_map(|revision| Response::Absent { revision }),
        any::<u64>().prop_map(|revision| Response::Done { revision }),
        (any::<u64>(), entry()).prop_map(|(revision, entry)| Response::Entry { revision, entry }),
        events,
        (0..128_u8, failure())
            .prop_map(|(operation, failure)| Response::Failed { operation, failure }),
        Just(Response::Failed { operation: 0, failure: Failure::Mirrored }),
        (any::<u64>(), prop::collection::vec(lease, 0..3))
            .prop_map(|(revision, leases)| Response::Leases { revision, leases }),
        page().prop_map(Response::Page),
        (1..=9_u8).prop_map(|tag| Response::decode(&vec![3, tag].into()).unwrap()),
        any::<[u64; 6]>().prop_map(|[revision, first, keys, bytes, changes, old]| {
            Response::State(State {
                revision,
                first,
                keys,
                bytes,
                history_changes: changes,
                history_bytes: old,
                limits: Limits::default(),
            })
        }),
        (any::<u64>(), unmet, prop::collection::vec(result(), 0..4)).prop_map(
            |(revision, unmet, results)| Response::Transaction(Settled {
                revision,
                unmet,
                results
            })
        ),
        (any::<u64>(), bytes(0)).prop_map(|(revision, value)| Response::Value { revision, value }),
    ]
}

/// Whether no truncation of `bytes` decodes to `whole`.
fn all_cuts_differ<T: PartialEq>(
    bytes: &Bytes,
    whole: &T,
    decode: impl Fn(&Bytes) -> Option<T>,
) -> bool {
    (0..bytes.len()).all(|cut| decode(&bytes.slice(..cut)).as_ref() != Some(whole))
}

proptest! {
    /// Keys and values are opaque: no byte value is special.
    #[test]
    fn commands_survive_the_round_trip(command in command()) {
        let bytes = command.request().unwrap();
        prop_assert!(all_cuts_differ(&bytes, &command, |bytes| read_command(bytes).ok()));
        prop_assert_eq!(read_command(&bytes), Ok(command));
    }

    #[test]
    fn queries_survive_the_round_trip(query in query()) {
        let bytes = query.request().unwrap();
        prop_assert!(all_cuts_differ(&bytes, &query, |bytes| read_query(bytes).ok()));
        prop_assert_eq!(read_query(&bytes), Ok(query));
    }

    /// An empty value, an absent key and a refusal stay distinct.
    #[test]
    fn responses_survive_the_round_trip(response in response()) {
        let bytes = response.encode();
        prop_assert!(all_cuts_differ(&bytes, &response, |bytes| Response::decode(bytes).ok()));
        prop_assert_eq!(Response::decode(&bytes), Ok(response));
    }

    /// Arbitrary peer input never panics, and every accepted encoding is canonical.
    #[test]
    fn decoding_never_panics(kind in 0_u8..12, bytes in prop::collection::vec(any::<u8>(), 0..64)) {
        let bytes = Bytes::from([&[kind], &bytes[..]].concat());
        if let Ok(command) = read_command(&bytes) {
            prop_assert_eq!(command.request().unwrap(), bytes.clone());
        }
        if let Ok(query) = read_query(&bytes) {
            prop_assert_eq!(query.request().unwrap(), bytes.clone());
        }
        if let Ok(response) = Response::decode(&bytes) {
            prop_assert_eq!(response.encode(), bytes);
        }
    }
}
