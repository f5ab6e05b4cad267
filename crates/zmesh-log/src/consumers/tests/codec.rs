//! Encoding tests: valid values round-trip, and invalid input is rejected.

use std::fmt::Debug;

use bytes::Bytes;
use proptest::prelude::*;

use super::*;
use crate::codec::{Encoding, Feature};
use crate::consumers::table::{
    AsGroupRefusal, ConsumerQuery, GetGroup, HasRecords, ListConsumers, ListDead, ListGroups,
    TurnWheel,
};
use crate::log::name::NAME_BYTES_MAX;

fn parse(bytes: &Bytes) -> Result<ConsumerCommand, Refusal> {
    ConsumerCommand::parse(bytes, |_| true)
}

fn commands() -> Vec<Bytes> {
    let settle = |verdict| {
        let deliveries = vec![Settlement { offset: 1, delivery: 2 }];
        SettleRecords { group: g(), member: 7, verdict, deliveries }.request()
    };
    let create = |start| CreateGroup { group: g(), start, options: options() }.request();
    let commands = [
        create(Start::First),
        create(Start::End),
        create(Start::Offset(u64::MAX)),
        DeleteGroup { group: g() }.request(),
        DropDead { group: g(), offsets: vec![0, u64::MAX] }.request(),
        FetchRecords { group: g(), member: u64::MAX, max: 3 }.request(),
        JoinGroup { group: g(), name: "a.b-c_9".to_owned() }.request(),
        KeepMember { group: g(), member: 1 }.request(),
        LeaveGroup { group: g(), member: 1 }.request(),
        RequeueDead { group: g(), offsets: vec![] }.request(),
        settle(Verdict::Ack),
        settle(Verdict::Again { after: TIMEOUT_MAX }),
        settle(Verdict::Bury),
        settle(Verdict::Extend),
        settle(Verdict::Release),
        TurnWheel { group: g(), id: 1, wheel: WheelKind::Members, round: 2 }.request(),
    ];
    commands.map(Result::unwrap).into()
}

fn queries() -> Vec<Bytes> {
    let queries = [
        ListDead { group: g(), from: 1, max: 2 }.request(),
        ListGroups { after: String::new(), max: 2 }.request(),
        ListConsumers { group: g(), from: 1, max: 2 }.request(),
        HasRecords { group: g(), member: 1 }.request(),
        GetGroup { group: g() }.request(),
    ];
    queries.map(Result::unwrap).into()
}

/// Proposed commands persist in the Raft log and must remain decodable.
#[test]
fn requests_round_trip_and_truncations_are_rejected() {
    for bytes in commands() {
        assert_eq!(parse(&bytes).unwrap().request().unwrap(), bytes);
        for cut in 0..bytes.len() {
            assert!(parse(&bytes.slice(..cut)).is_err(), "{bytes:?} cut at {cut}");
        }
    }
    for bytes in queries() {
        assert_eq!(ConsumerQuery::parse(&bytes).unwrap().request().unwrap(), bytes);
        for cut in 0..bytes.len() {
            assert!(ConsumerQuery::parse(&bytes.slice(..cut)).is_err(), "{bytes:?} cut at {cut}");
        }
    }
}

fn check_response<R: Row<Response: Debug + PartialEq>>(response: R::Response) {
    let bytes = R::Reply::encode(&response);
    assert_eq!(R::response(&bytes), Some(response));
    for cut in 0..bytes.len() {
        assert_eq!(R::response(&bytes.slice(..cut)), None, "{bytes:?} cut at {cut}");
    }
}

#[test]
fn responses_round_trip_and_truncations_are_rejected() {
    let mut topic = Topic::new(4, options());
    let member = topic.join("a");
    topic.fetch(member, 2);
    let consumer = MemberStatus { id: 1, name: "a.b-c_9".to_owned(), in_flight: 2 };
    check_response::<DeleteGroup>(());
    check_response::<FetchRecords>(vec![Delivered { offset: 1, delivery: 2, tries: 3 }]);
    check_response::<GetGroup>(topic.status());
    check_response::<HasRecords>(true);
    check_response::<JoinGroup>((member, options()));
    check_response::<ListConsumers>(vec![consumer]);
    check_response::<ListDead>(vec![DeadLetter { offset: 1, tries: 2 }]);
    check_response::<ListGroups>(vec![topic.status(), topic.status()]);
    check_response::<SettleRecords>(vec![Outcome::Done, Outcome::Full, Outcome::Stale]);
    for refusal in Refusal::ALL {
        assert_eq!(AsGroupRefusal::decode(AsGroupRefusal::encode(&refusal)).ok(), Some(refusal));
    }
}

/// Checks that bytes which decode as the response to an `R` are the only ones that encode it.
fn check_canonical<R: Row>(bytes: &Bytes) {
    if let Some(response) = R::response(bytes) {
        assert_eq!(R::Reply::encode(&response), bytes);
    }
}

fn refused(command: impl Row<Error = Malformed>) -> Refusal {
    parse(&command.request().unwrap()).unwrap_err()
}

/// Out-of-range values are rejected on decoding, with the specific reason.
#[test]
fn commands_outside_their_limits_are_refused() {
    let group = String::new();
    assert_eq!(refused(DeleteGroup { group }), Refusal::InvalidName);
    let group = "g".repeat(NAME_BYTES_MAX + 1);
    assert_eq!(refused(DeleteGroup { group }), Refusal::InvalidName);
    let offsets = vec![0; BATCH_MAX + 1];
    assert_eq!(refused(DropDead { group: g(), offsets }), Refusal::Malformed);
    let options = GroupOptions { tries_max: 0, ..options() };
    let create = CreateGroup { group: g(), start: Start::End, options };
    assert_eq!(refused(create), Refusal::InvalidOptions);
    let verdict = Verdict::Again { after: TIMEOUT_MAX + Duration::from_millis(1) };
    let settle = SettleRecords { group: g(), member: 1, verdict, deliveries: vec![] };
    assert_eq!(refused(settle), Refusal::InvalidOptions);
}

/// A consumer group with an entry in each of its maps.
fn busy() -> Groups {
    let mut topic = Topic::without_clock(9, options());
    let a = topic.join("a");
    topic.join("b");
    let held = topic.fetch(a, 5);
    topic.settle(a, Verdict::Again { after: Duration::from_secs(60) }, held[0]);
    topic.settle(a, Verdict::Bury, held[1]);
    topic.settle(a, Verdict::Release, held[2]);
    topic.apply(JoinGroup { group: "h".to_owned(), name: "c".to_owned() });
    topic.groups
}

/// A snapshot that is truncated or inconsistent, such as with a record in two maps, is rejected.
#[test]
fn inconsistent_snapshot_is_rejected() {
    let groups = busy();
    let bytes = groups.encode();
    assert_eq!(Groups::decode(&bytes), Ok(groups.clone()));
    for cut in 0..bytes.len() {
        assert!(Groups::decode(&bytes[..cut]).is_err(), "cut at {cut}");
    }
    let corrupted = |corrupt: fn(&mut GroupState)| {
        let mut groups = groups.clone();
        corrupt(&mut groups.groups.get_mut("g").unwrap());
        Groups::decode(&groups.encode())
    };
    assert!(corrupted(|_| {}).is_ok());
    for (number, corrupt) in [
        (|group| group.available.extend([(1, *group.available.get(&2).unwrap())]))
            as fn(&mut GroupState),
        |group| group.next = 1,
        |group| group.members.clear(),
        |group| group.deliveries = 1,
        |group| group.available.get_mut(&2).unwrap().tries = 2,
        |group| group.in_flight.get_mut(&3).unwrap().tried.tries = 0,
        |group| group.delivery_wheel.is_turning = false,
        |group| group.deliveries = u64::MAX,
    ]
    .into_iter()
    .enumerate()
    {
        assert!(corrupted(corrupt).is_err(), "corruption {number} was accepted");
    }
}

proptest! {
    /// Arbitrary peer input never panics, and every accepted encoding is canonical.
    #[test]
    fn decoding_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..96)) {
        let bytes = Bytes::from(bytes);
        let is_initial = |feature| feature == Feature::Initial;
        if let Ok(command) = ConsumerCommand::parse(&bytes, is_initial) {
            prop_assert_eq!(&command.request().unwrap(), &bytes);
        }
        if let Ok(query) = ConsumerQuery::parse(&bytes) {
            prop_assert_eq!(&query.request().unwrap(), &bytes);
        }
        check_canonical::<FetchRecords>(&bytes);
        check_canonical::<JoinGroup>(&bytes);
        check_canonical::<ListConsumers>(&bytes);
        check_canonical::<ListDead>(&bytes);
        check_canonical::<ListGroups>(&bytes);
        check_canonical::<SettleRecords>(&bytes);
        let _ = Groups::decode(&bytes);
    }

    /// Changing one byte of a snapshot yields either another valid state or an error.
    #[test]
    fn damaged_snapshots_never_panic(at in 0_usize..4096, to in any::<u8>()) {
        let mut bytes = busy().encode().to_vec();
        let at = at % bytes.len();
        bytes[at] = to;
        if let Ok(groups) = Groups::decode(&bytes) {
            prop_assert_eq!(&groups.encode()[..], &bytes[..]);
            // An accepted state must be usable.
            Topic { groups, ..Topic::without_clock(99, options()) }.tick();
        }
    }
}
