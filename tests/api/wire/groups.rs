//! The consumer group tables in `docs/internals/wire-store.md`.

use std::time::Duration;

use zmesh::log::groups::{
    DeadLetter, GroupOptions, MemberStatus, Outcome as Settled, Refusal as GroupRefusal, Start,
};
use zmesh_commands::log::consumers::table::{
    AsGroupRefusal, CreateGroup, DeleteGroup, DropDead, FetchRecords, GetGroup, HasRecords,
    JoinGroup, KeepMember, LeaveGroup, ListConsumers, ListDead, ListGroups, RequeueDead,
    SettleRecords, TurnWheel,
};
use zmesh_commands::log::consumers::{Delivered, Settlement, Verdict, WheelKind};
use zmesh_protocol::codec::{Encoding, Row};

use super::{hex, reply, table};

/// Checks each row of the consumer group table: commands, queries and responses.
#[test]
fn table_of_consumer_groups_has_the_bytes_of_the_code() {
    let options = GroupOptions::default();
    let offsets = vec![3];
    let g = || "g".to_owned();
    let member = 7;
    let from = 3;
    let max = 16;
    let settle = |verdict| {
        let deliveries = vec![Settlement { offset: 3, delivery: 9 }];
        SettleRecords { group: g(), member, verdict, deliveries }.request().unwrap()
    };
    let wheel = WheelKind::Members;
    let expected = [
        CreateGroup { group: g(), start: Start::Offset(3), options }.request().unwrap(),
        DeleteGroup { group: g() }.request().unwrap(),
        JoinGroup { group: g(), name: "w".to_owned() }.request().unwrap(),
        LeaveGroup { group: g(), member }.request().unwrap(),
        KeepMember { group: g(), member }.request().unwrap(),
        FetchRecords { group: g(), member, max }.request().unwrap(),
        settle(Verdict::Ack),
        settle(Verdict::Again { after: Duration::from_secs(1) }),
        settle(Verdict::Bury),
        settle(Verdict::Extend),
        settle(Verdict::Release),
        RequeueDead { group: g(), offsets: offsets.clone() }.request().unwrap(),
        DropDead { group: g(), offsets }.request().unwrap(),
        TurnWheel { group: g(), id: 6, wheel, round: 2 }.request().unwrap(),
        ListGroups { after: String::new(), max }.request().unwrap(),
        GetGroup { group: g() }.request().unwrap(),
        ListConsumers { group: g(), from, max }.request().unwrap(),
        ListDead { group: g(), from, max }.request().unwrap(),
        HasRecords { group: g(), member }.request().unwrap(),
        reply::<DeleteGroup>(()),
        AsGroupRefusal::encode(&GroupRefusal::NotMember),
        reply::<JoinGroup>((member, options)),
        reply::<FetchRecords>(vec![Delivered { offset: 3, delivery: 9, tries: 1 }]),
        reply::<SettleRecords>(vec![Settled::Done, Settled::Stale, Settled::Full]),
        reply::<ListConsumers>(vec![MemberStatus { id: 7, name: "w".to_owned(), in_flight: 1 }]),
        reply::<ListDead>(vec![DeadLetter { offset: 3, tries: 5 }]),
        reply::<HasRecords>(true),
    ];
    let rows = table("Groups of consumers");
    assert_eq!(rows.len(), expected.len());
    for (row, expected) in rows.iter().zip(&expected) {
        assert_eq!(row[2], hex(expected).replace(' ', ""), "{}", row[0]);
    }
}
