//! Every kind of data under every operation that moves, converts or limits data.
//!
//! [`outcome`] declares each cell of the table. The test and `docs/internals/data-matrix.md` are
//! both generated from it. All matches on [`Data`] and [`Operation`] are exhaustive, so a new row
//! or column does not compile until its cells are declared and can be run.
#![cfg(feature = "tcp")]

mod data;
mod operations;
mod page;
mod site;
mod upgrade;

use std::collections::BTreeMap;

use data::Reading;
use operations::Evidence;

use crate::axis::axis;

axis!(Data {
    PlainKey: "Plain key",
    LeasedKey: "Leased key",
    ExpiringKey: "Expiring key",
    Hash: "Hash",
    ExpiringHash: "Expiring hash",
    List: "List",
    ExpiringList: "Expiring list",
    Set: "Set",
    ExpiringSet: "Expiring set",
    SortedSet: "Sorted set",
    ExpiringSortedSet: "Expiring sorted set",
    Stream: "Stream with pending entries",
    ExpiringStream: "Expiring stream",
    DatabaseKey: "Key of a numbered Redis database",
    Script: "Loaded script",
    Document: "Document",
    Lock: "Lock",
    Feed: "Feed",
    PendingRecord: "Record in the outbox",
    Topic: "Topic",
    CompactedTopic: "Compacted topic",
    IndexedTopic: "Topic with a subject index and a filter",
    ConsumerGroup: "Consumer group",
    Cursor: "Cursor",
    ScheduledRecord: "Scheduled record",
    Queue: "Queue, with a paused and a deleted consumer group",
    FollowUp: "Record that a transaction has scheduled",
    PeriodicJob: "Periodic job",
    JobResult: "Result of a job",
    Pipeline: "Job that follows a batch, and the limits of its queue",
});

axis!(Operation {
    Dump: "Dump",
    PrefixDump: "Prefix dump",
    Restore: "Restore",
    Merge: "Merge",
    Failover: "Mirror and failover",
    CatchUp: "Snapshot catch-up",
    Upgrade: "Upgrade",
    Recovery: "Recovery",
    FullStore: "Full store",
} tested by run_column);

/// What an operation does to one kind of data.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Outcome {
    /// It reads exactly as before.
    Kept,
    /// It is missing, or a part of it is, and the operation reports that.
    LeftOut(Omission),
    /// The operation does not cover it, for this reason. None of it is in the result.
    NotApplicable(&'static str),
    /// Writing it fails with an error that names the cause, and changes nothing.
    Refused,
}

/// What an operation leaves out. Each is a counter in its report.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
enum Omission {
    LeasedKey,
}

/// Declares a cell of the table.
fn outcome(data: Data, operation: Operation) -> Outcome {
    use Operation::{
        CatchUp, Dump, Failover, FullStore, Merge, PrefixDump, Recovery, Restore, Upgrade,
    };
    use Outcome::{Kept, LeftOut, NotApplicable, Refused};
    let only_keys = NotApplicable("A prefix selects keys. A prefix dump has no topics.");
    let of_log = |dumped| match operation {
        Dump | Restore | Merge => dumped,
        PrefixDump => only_keys,
        Failover | CatchUp | Upgrade | Recovery | FullStore => Kept,
    };
    let of_outbox = |when_full| match operation {
        Dump | Restore | Merge | Failover | CatchUp | Upgrade | Recovery => Kept,
        PrefixDump => only_keys,
        FullStore => when_full,
    };
    match data {
        Data::Feed => of_outbox(Kept),
        Data::FollowUp | Data::PendingRecord | Data::PeriodicJob => of_outbox(Refused),
        Data::PlainKey
        | Data::ExpiringKey
        | Data::Hash
        | Data::ExpiringHash
        | Data::List
        | Data::ExpiringList
        | Data::Set
        | Data::ExpiringSet
        | Data::SortedSet
        | Data::ExpiringSortedSet
        | Data::Stream
        | Data::ExpiringStream
        | Data::Document => match operation {
            Dump | PrefixDump | Restore | Merge | Failover | CatchUp | Upgrade | Recovery => Kept,
            FullStore => Refused,
        },
        Data::JobResult => Kept,
        Data::Pipeline if operation == Upgrade => NotApplicable("It needs feature level 8."),
        Data::Pipeline => of_outbox(Refused),
        Data::DatabaseKey => match operation {
            Dump | Restore | Merge | Failover | CatchUp | Upgrade | Recovery => Kept,
            PrefixDump => NotApplicable("A prefix selects keys of database 0."),
            FullStore => Refused,
        },
        Data::Script => match operation {
            Dump | PrefixDump | Restore | Merge => NotApplicable(
                "Scripts are a cache. Client libraries load them again on `NOSCRIPT`.",
            ),
            Failover | CatchUp | Upgrade | Recovery | FullStore => Kept,
        },
        Data::LeasedKey | Data::Lock => match operation {
            Dump | PrefixDump | Restore | Merge => LeftOut(Omission::LeasedKey),
            Failover | CatchUp | Upgrade | Recovery | FullStore => Kept,
        },
        Data::IndexedTopic | Data::Queue | Data::ScheduledRecord | Data::Topic => of_log(Kept),
        Data::CompactedTopic | Data::ConsumerGroup | Data::Cursor => of_log(Kept),
    }
}

/// Whether the readings before and after an operation show this outcome.
fn holds(outcome: Outcome, before: &Reading, after: Option<&Reading>) -> bool {
    match outcome {
        Outcome::Kept => after == Some(before),
        Outcome::LeftOut(Omission::LeasedKey) | Outcome::NotApplicable(_) | Outcome::Refused => {
            after.is_none()
        }
    }
}

/// Describes each difference between a column's declarations and what happened.
fn faults(operation: Operation, evidence: &Evidence) -> Vec<String> {
    let mut faults = Vec::new();
    let mut omitted = BTreeMap::new();
    for data in Data::ALL {
        let declared = outcome(*data, operation);
        let (Some(before), after) = (evidence.before.get(data), evidence.after.get(data)) else {
            assert!(matches!(declared, Outcome::NotApplicable(_)), "{data:?} was not written");
            continue;
        };
        let error = evidence.errors.get(data);
        let is_refused = error.is_some_and(|error| error.contains("limit"));
        let is_reply_right =
            if declared == Outcome::Refused { is_refused } else { error.is_none() };
        if !holds(declared, before, after) || !is_reply_right {
            faults.push(format!(
                "{data:?} x {operation:?} is not {declared:?}\n  before: {before:?}\n  \
                 after: {after:?}\n  error: {error:?}"
            ));
        }
        if let Outcome::LeftOut(omission) = declared {
            *omitted.entry(omission).or_insert(0) += 1;
        }
    }
    let mut reported = evidence.reported.clone();
    reported.retain(|_, count| *count > 0);
    if reported != omitted {
        faults.push(format!("{operation:?} reports {reported:?} instead of {omitted:?}"));
    }
    faults
}

fn run_column(operation: Operation) -> Vec<String> {
    zmesh_testkit::claim_core();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    faults(operation, &runtime.block_on(operations::run(operation)))
}

#[tokio::test]
async fn periodic_job_survives_flushall() {
    let mut site = site::Site::start().await;
    Data::PeriodicJob.write(&mut site.clients, "old").await.unwrap();
    site.clients.redis("other", "SET KEY x; FLUSHALL").await.unwrap();
    assert!(Data::PeriodicJob.read(&site.clients, "old").await.is_some());
}

#[test]
fn data_reference_is_current() {
    zmesh_testkit::generated::assert_current("docs/internals/data-matrix.md", &page::render());
}
