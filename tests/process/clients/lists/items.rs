//! Writes the items of a row.

use std::error::Error;
use std::time::Duration;

use bytes::Bytes;
use tokio::task::JoinSet;
use zmesh::jobs::Timing;
use zmesh::log::groups::{GroupOptions, Start};
use zmesh::log::subjects::SubjectOptions;
use zmesh::log::{Compaction, Record, TopicOptions};

use super::Row;
use super::library::{Clients, Outcome};

const DAY: Duration = Duration::from_secs(24 * 3_600);

#[expect(clippy::too_many_lines, reason = "a table with one arm for each row")]
pub(super) async fn fill(clients: &Clients, row: Row) -> Outcome<()> {
    let Clients { kv, log, topic, jobs, .. } = clients;
    let items = row.items();
    let value = Bytes::from("x".repeat(row.page().1));
    let record = || Record::new(value.clone());
    match row {
        Row::Keys
        | Row::LargeKeys
        | Row::KeysOnly
        | Row::Count
        | Row::GetMany
        | Row::Tree
        | Row::ClearRange
        | Row::ClearRangeAndSet => {
            let pairs =
                |batch: Vec<usize>| batch.into_iter().map(|it| (format!("k/{it}"), value.clone()));
            write_all(batches(row).into_iter().map(|batch| kv.set_many(pairs(batch)))).await
        }
        Row::History | Row::LargeHistory => {
            write_all((0..items).map(|_| kv.set("k", value.clone()))).await
        }
        Row::Leases => {
            let grant = |kv: zmesh::kv::Kv| async move { kv.grant(DAY).await };
            write_all((0..items).map(|_| grant(kv.clone()))).await
        }
        Row::Documents => {
            let heads =
                |batch: Vec<usize>| batch.into_iter().map(|it| (format!("_document/{it}"), "1"));
            write_all(batches(row).into_iter().map(|batch| kv.set_many(heads(batch)))).await
        }
        Row::Outbox => {
            let missing = topic.clone().existing();
            write_all((0..items).map(|_| kv.txn().then_append(&missing, record()))).await?;
            // A compacted topic refuses records without keys.
            let compaction = Some(Compaction::default());
            topic.create(TopicOptions { compaction, ..TopicOptions::default() }).await?;
            Ok(())
        }
        Row::Periodic => {
            write_all((0..items).map(|it| jobs.periodic(&it.to_string(), Timing::every(DAY), &())))
                .await
        }
        Row::Topics => {
            let create = |topic: zmesh::log::Topic| async move {
                topic.create(TopicOptions::default()).await
            };
            write_all((0..items).map(|it| create(log.topic(format!("t{it}"))))).await
        }
        Row::Cursors => {
            topic.create(TopicOptions::default()).await?;
            let store = |cursor: zmesh::log::Cursor| async move { cursor.store(0).await };
            write_all((0..items).map(|it| store(topic.cursor(it.to_string())))).await
        }
        Row::Records
        | Row::LargeRecords
        | Row::Subjects
        | Row::Scheduled
        | Row::LargeScheduled
        | Row::Jobs
        | Row::LargeJobs => append(clients, row, &value).await,
        Row::DeadLetters | Row::LargeDeadLetters | Row::DropDead | Row::RequeueDead => {
            topic.delete().await?;
            append(clients, row, &value).await?;
            bury(clients, items).await
        }
        Row::LargeResults => {
            jobs.enqueue_many(0..items).keep_result(DAY).await?;
            let workers = topic.group("workers");
            workers.create(Start::First, GroupOptions::default()).await?;
            let mut worker = workers.consumer("worker").join().await?;
            for _ in 0..items {
                // A second attempt stores the tries beside the result.
                worker.next().await?.nack(Duration::ZERO).await?;
                jobs.complete(worker.next().await?, value.clone()).await?;
            }
            Ok(())
        }
    }
}

async fn append(Clients { topic, jobs, .. }: &Clients, row: Row, value: &Bytes) -> Outcome<()> {
    if row == Row::Subjects {
        topic.configure_subjects(SubjectOptions::default()).await?;
    }
    let record = |number: usize| {
        if row == Row::Subjects {
            Record::with_key(format!("{number:0width$}", width = value.len()), "")
        } else {
            Record::new(value.clone())
        }
    };
    for batch in batches(row) {
        let records = Vec::from_iter(batch.into_iter().map(record));
        if matches!(row, Row::Scheduled | Row::LargeScheduled) {
            topic.append_batch(records).deliver_after(DAY).await?;
        } else if matches!(row, Row::Jobs | Row::LargeJobs) {
            jobs.enqueue_records(records.into_iter().map(Into::into).collect()).await?;
        } else {
            topic.append_batch(records).await?;
        }
    }
    Ok(())
}

async fn bury(Clients { group, .. }: &Clients, items: usize) -> Outcome<()> {
    let options = GroupOptions { dead_max: 65_536, ..GroupOptions::default() };
    group.create(Start::First, options).await?;
    let mut consumer = group.consumer("undertaker").join().await?;
    let mut buried = 0;
    while buried < items {
        let deliveries = consumer.fetch(items - buried).await?;
        buried += deliveries.len();
        write_all(deliveries.into_iter().map(|delivery| delivery.bury())).await?;
    }
    Ok(consumer.leave().await?)
}

/// The numbers of the items, in groups that one write can hold.
fn batches(row: Row) -> Vec<Vec<usize>> {
    let size = if row.page().1 < super::LARGE { zmesh_commands::kv::OPERATIONS_MAX } else { 1 };
    Vec::from_iter(0..row.items()).chunks(size).map(<[usize]>::to_vec).collect()
}

/// Runs the writes, some of them concurrently.
async fn write_all<W, T, E>(writes: impl Iterator<Item = W>) -> Outcome<()>
where
    W: IntoFuture<Output = Result<T, E>, IntoFuture: Send + 'static>,
    T: Send + 'static,
    E: Error + Send + 'static,
{
    const CONCURRENT: usize = 64;
    let mut running = JoinSet::new();
    for write in writes {
        running.spawn(write.into_future());
        if running.len() == CONCURRENT {
            running.join_next().await.unwrap()??;
        }
    }
    while let Some(written) = running.join_next().await {
        written??;
    }
    Ok(())
}
