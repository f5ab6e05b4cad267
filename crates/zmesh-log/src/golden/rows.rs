//! Each row of the log's tables encodes to the bytes that it was decoded from.

use std::collections::BTreeSet;
use std::fmt::Debug;

use bytes::Bytes;

use super::corpus::Corpus;
use crate::codec::{Row, Wire};
use crate::consumers::table as groups;
use crate::control::MirrorControl;
use crate::log::table::{self, peek};

/// Checks each of the requests that is an `R`, and that there is one.
fn assert_round_trips<R: Row<Error: Debug>>(requests: &BTreeSet<Bytes>) {
    let rows = requests.iter().filter_map(|bytes| Some((bytes, peek::<R>(bytes)?)));
    // Options have a short form, which is only read.
    let (same, longer): (Vec<_>, Vec<_>) =
        rows.map(|(bytes, row)| (bytes, row.request().unwrap())).partition(|(was, is)| *was == is);
    assert!(!same.is_empty(), "no {}", std::any::type_name::<R>());
    longer.iter().for_each(|(was, is)| assert_eq!(is[..], [&was[..], &[0; 17]].concat()));
}

macro_rules! assert_rows {
    ($requests:expr, $module:ident: $($row:ident)*) => {
        $(assert_round_trips::<$module::$row>($requests);)*
    };
}

#[test]
fn rows_encode_the_released_bytes() {
    let mut corpus = Corpus::default();
    let commands = &BTreeSet::from_iter((0..9_000).map(|_| corpus.command()));
    let queries = &BTreeSet::from_iter((0..9_000).map(|_| corpus.query()));
    assert_round_trips::<crate::log::Append>(commands);
    assert_rows!(commands, table:
        CreateTopic ConfigureTopic DeleteTopic TrimTopic SetCursor ClearCursor AdvanceAge
        ChangeGroups RelocateRecords CompactTopic CopyRecords ControlMirror LearnKeys
        ScheduleRecords CancelScheduled CopyScheduled ReleaseScheduled RelayedAppend
        AcknowledgeJobs MoveIndexPage);
    assert_rows!(queries, table:
        ReadRecords FindOffset GetTopic ListTopics GetCursor ListCursors QueryGroups NextRelocation
        NextDirty NextSweep NextKeyScan ListScheduled CountScheduled NextRelease GetIntake
        FindRelayed GetLineage GetIntakeAt FindGroup NextIndexPages ListPermitted);

    let nested = commands.iter().filter_map(peek::<table::ChangeGroups>).map(|it| it.command);
    let nested = &nested.collect();
    assert_rows!(nested, groups:
        CreateGroup DeleteGroup JoinGroup LeaveGroup KeepMember FetchRecords SettleRecords
        RequeueDead DropDead TurnWheel CreateWithPolicy RetryRecords SkipRecords);
    let nested =
        &queries.iter().filter_map(peek::<table::QueryGroups>).map(|it| it.query).collect();
    assert_rows!(nested, groups:
        ListGroups GetGroup ListConsumers ListDead HasRecords ListPolicies NextPosition);

    for command in commands.iter().filter_map(peek::<table::ControlMirror>) {
        assert!(
            MirrorControl::of(&command)
                .is_none_or(|it| it.to_bytes().starts_with(&command.control))
        );
    }
}
