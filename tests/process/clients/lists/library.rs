//! Counts the items of a row in Rust.

use std::error::Error;

use zmesh::Node;
use zmesh::document::Documents;
use zmesh::jobs::{JobState, Jobs};
use zmesh::kv::{KeyRange, Kv, Operation, StepResult};
use zmesh::log::groups::Group;
use zmesh::log::subjects::SubjectFilter;
use zmesh::log::{Log, ReadLimits, Topic};
use zmesh_testkit::waiting::DEADLINE;

use super::Row;

pub(super) type Outcome<T> = Result<T, Box<dyn Error>>;

/// The handles to the data of a row.
pub(super) struct Clients {
    pub(super) kv: Kv,
    pub(super) log: Log,
    pub(super) topic: Topic,
    pub(super) group: Group,
    pub(super) jobs: Jobs,
}

impl Clients {
    pub(super) fn new(node: &Node) -> Self {
        let kv = Kv::new(node).with_timeout(DEADLINE);
        let log = Log::new(node).with_timeout(DEADLINE);
        let topic = log.topic("t");
        Self { group: topic.group("g"), jobs: Jobs::of(&kv, &topic).into_queue(), kv, log, topic }
    }

    pub(super) async fn count(&self, row: Row, limit: Option<usize>) -> Outcome<usize> {
        let Self { kv, log, topic, group, jobs } = self;
        let wide = limit.map(u32::try_from).transpose()?;
        let narrow = || limit.map(u16::try_from).transpose();
        let keys = wide.into_iter().fold(kv.list(range()), |list, limit| list.limit(limit));
        let clear = kv.txn().then(Operation::ClearRange { range: range() });
        Ok(match row {
            Row::Keys | Row::LargeKeys | Row::Tree => keys.await?.entries.len(),
            Row::KeysOnly => keys.keys_only().reverse().await?.matched.try_into()?,
            Row::Count => kv.count(range()).await?.try_into()?,
            Row::GetMany => {
                let found = kv.get_many((0..row.items()).map(|it| format!("k/{it}"))).await?;
                found.iter().flatten().count()
            }
            Row::History | Row::LargeHistory => kv.history("k", 0, wide).await?.events.len(),
            Row::Leases => kv.leases(0, wide).await?.len(),
            Row::Documents => Documents::over(kv.clone()).list("").await?.len(),
            Row::Outbox => kv.pending_records("t").limit(limit).await?.len(),
            Row::Periodic => jobs.periodic_jobs().await?.len(),
            Row::ClearRange => cleared(&clear.await?.results)?,
            Row::ClearRangeAndSet => cleared(&clear.then(Operation::set("a", "")).await?.results)?,
            Row::Topics => log.topics("t", "", narrow()?).await?.len(),
            Row::Records | Row::LargeRecords => {
                let mut limits = ReadLimits::default();
                limits.records = wide.unwrap_or(limits.records);
                topic.read(0, limits).await?.records.len()
            }
            Row::Cursors => topic.cursors("", narrow()?).await?.len(),
            Row::Subjects => topic.subject_counts(SubjectFilter::default()).await?.len(),
            Row::Scheduled => topic.scheduled(0, narrow()?).await?.len(),
            Row::LargeScheduled => topic.scheduled_with_records(0, narrow()?).await?.len(),
            Row::DeadLetters => group.dead_letters(0).limit(limit).await?.len(),
            Row::LargeDeadLetters => group.dead_records(0, limit).await?.len(),
            Row::DropDead => group.drop_all_dead().await?.len(),
            Row::RequeueDead => group.requeue_all().await?.len(),
            Row::Jobs | Row::LargeJobs => {
                jobs.list(JobState::Waiting, None, narrow()?).await?.jobs.len()
            }
            Row::LargeResults => jobs.list(JobState::Done, None, narrow()?).await?.jobs.len(),
        })
    }

    /// Counts the items that a bulk operation has left.
    pub(super) async fn left(&self, row: Row) -> Outcome<u64> {
        if matches!(row, Row::ClearRange | Row::ClearRangeAndSet) {
            Ok(self.kv.count(range()).await?)
        } else {
            Ok(self.group.status().await?.dead)
        }
    }
}

fn range() -> KeyRange {
    KeyRange::prefix("k/")
}

fn cleared(results: &[StepResult]) -> Outcome<usize> {
    let StepResult::ClearedRange { cleared, .. } = results[0] else { panic!("{results:?}") };
    Ok(cleared.try_into()?)
}
