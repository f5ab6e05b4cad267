//! The worker helper, dead letters and typed values on real nodes.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Barrier, Semaphore, mpsc};
use tokio::time::timeout;
use zmesh::kv::{KeyRange, Operation};
use zmesh::log::groups::{Group, GroupError, GroupOptions, GroupStatus, Outcome, Start};
use zmesh::log::{ReadLimits, Record};
use zmesh::testing::TestCluster;
use zmesh::{ErrorCode, Headers, json};

const DEADLINE: Duration = Duration::from_secs(60);
const SECOND: Duration = Duration::from_secs(1);

/// Starts a cluster with a consumer group whose topic has the numbers below `jobs`.
async fn queue(members: usize, jobs: u64, options: GroupOptions) -> (TestCluster, Group) {
    let cluster = TestCluster::builder(members).log_groups(1).start().await.unwrap();
    let topic = cluster.log().with_timeout(DEADLINE).topic("jobs");
    let records = (0..jobs).map(|number| Record::new(json::encode(&number).unwrap()));
    topic.append_batch(records.collect()).await.unwrap();
    let group = topic.group("workers");
    group.create(Start::First, options).await.unwrap();
    (cluster, group)
}

async fn wait_for(group: &Group, wanted: impl Fn(&GroupStatus) -> bool) -> GroupStatus {
    let polling = async {
        loop {
            let status = group.status().await.unwrap();
            if wanted(&status) {
                return status;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(DEADLINE, polling).await.unwrap()
}

async fn next<T>(events: &mut mpsc::UnboundedReceiver<T>) -> T {
    timeout(DEADLINE, events.recv()).await.unwrap().unwrap()
}

#[tokio::test]
async fn handlers_run_concurrently_up_to_the_limit_and_through_a_failover() {
    let (mut cluster, group) = queue(3, 4, GroupOptions::default()).await;
    let together = Arc::new(Barrier::new(4));
    let slots = Arc::new(Semaphore::new(4));
    let worker = group.worker("w").concurrency(4).start(move |_| {
        let together = Arc::clone(&together);
        let slot = Arc::clone(&slots).try_acquire_owned();
        async move {
            let _slot = slot?;
            together.wait().await;
            Ok(())
        }
    });
    let worker = worker.await.unwrap();
    wait_for(&group, |status| status.lag == 0).await;
    cluster.kill(cluster.log_leader(0).await.unwrap());
    group.topic().append_batch(vec![Record::new("0"); 200]).await.unwrap();
    let counts = wait_for(&group, |status| status.lag == 0).await.counts;
    assert_eq!((counts.acked, counts.redelivered), (204, 0));
    assert_eq!(worker.drain().await, Ok(()));
    assert_eq!(group.status().await.unwrap().members, 0);
}

#[tokio::test]
async fn short_jobs_share_their_log_entries() {
    const JOBS: u64 = 4_000;
    let (_cluster, group) = queue(1, JOBS, GroupOptions::default()).await;
    let mark = async || group.topic().append(Record::new("0")).await.unwrap().index;
    let before = mark().await;
    let worker = group.worker("w").concurrency(16).jobs_max(JOBS).start(|_| async { Ok(()) });
    timeout(DEADLINE, worker.await.unwrap().wait()).await.unwrap().unwrap();
    assert_eq!(group.status().await.unwrap().counts.acked, JOBS);
    let entries = mark().await - before;
    println!("{entries} entries for {JOBS} jobs");
    assert!(entries < JOBS / 2, "{entries} entries");
}

#[tokio::test]
async fn result_of_the_handler_decides_unless_it_settles_the_job() {
    let (_cluster, group) = queue(1, 6, GroupOptions { tries_max: 2, ..Default::default() }).await;
    let worker = group.worker("w").concurrency(2).start(|job| async move {
        match (job.decode::<u64>()?, job.tries) {
            (0, _) => Err("always fails".into()),
            (1, 1) => panic!("fails once"),
            (2, 1) => Ok(job.nack(Duration::ZERO).await?),
            (3, _) => Ok(job.bury().await?),
            (4, _) => {
                job.into_delivery().ack().await?;
                Err("fails after it has settled".into())
            }
            _ => Ok(()),
        }
    });
    let _worker = worker.await.unwrap();
    let counts = wait_for(&group, |status| status.lag == 0).await.counts;
    assert_eq!((counts.acked, counts.redelivered), (4, 3));
    let dead = group.all_dead_letters().await.unwrap();
    assert_eq!(dead.iter().map(|it| (it.offset, it.tries)).collect::<Vec<_>>(), [(0, 2), (3, 1)]);
}

#[tokio::test]
async fn job_outlasts_its_ack_timeout_and_blocks_no_prefetched_record() {
    let options = GroupOptions { ack_timeout: 2 * SECOND, ..Default::default() };
    let (_cluster, group) = queue(1, 20, options).await;
    let (report, mut reports) = mpsc::unbounded_channel();
    let gate = Arc::new(Semaphore::new(1));
    let held = Arc::clone(&gate).try_acquire_owned().unwrap();
    let slow = group.worker("slow").start(move |job| {
        let report = report.clone();
        let gate = Arc::clone(&gate);
        async move {
            // The jobs before this one make the worker prefetch.
            if job.offset == 5 {
                report.send(job.is_lost())?;
                tokio::time::sleep(3 * SECOND).await;
                drop(gate.acquire().await?);
                report.send(job.is_lost())?;
            }
            Ok(())
        }
    });
    let _slow = slow.await.unwrap();
    assert!(!next(&mut reports).await);
    let _other = group.worker("other").start(|_| async { Ok(()) }).await.unwrap();
    wait_for(&group, |status| status.lag == 1).await;
    drop(held);
    assert!(!next(&mut reports).await, "the job was lost");
    let counts = wait_for(&group, |status| status.lag == 0).await.counts;
    assert_eq!((counts.expired, counts.redelivered), (0, 0));
}

#[tokio::test]
async fn handler_learns_that_another_consumer_has_its_job() {
    let options = GroupOptions { ack_timeout: 2 * SECOND, ..Default::default() };
    let (_cluster, group) = queue(1, 1, options).await;
    let (report, mut reports) = mpsc::unbounded_channel();
    let worker = group.worker("w").start(move |job| {
        let report = report.clone();
        async move {
            report.send("started")?;
            job.lost().await;
            report.send("lost")?;
            Err("gave up".into())
        }
    });
    let worker = worker.await.unwrap();
    assert_eq!(next(&mut reports).await, "started");
    let mut successor = group.consumer("w").join().await.unwrap();
    assert_eq!(successor.next().await.unwrap().tries, 2);
    assert_eq!(next(&mut reports).await, "lost");
    let ended = timeout(DEADLINE, worker.wait()).await.unwrap();
    assert_eq!(ended, Err(GroupError::Replaced { name: "w".to_owned() }));
}

#[tokio::test]
async fn drain_finishes_running_jobs_and_costs_the_others_no_attempt() {
    for of_node in [false, true] {
        let (cluster, group) = queue(1, 50, GroupOptions::default()).await;
        let (report, mut reports) = mpsc::unbounded_channel();
        let gate = Arc::new(Barrier::new(2));
        let opens = Arc::clone(&gate);
        let worker = group.worker("w").start(move |job| {
            let report = report.clone();
            let gate = Arc::clone(&gate);
            async move {
                if job.offset == 5 {
                    report.send(())?;
                    gate.wait().await;
                }
                Ok(())
            }
        });
        let worker = worker.await.unwrap();
        next(&mut reports).await;
        let log = zmesh::log::Log::local(cluster.node(0), cluster.log_replicas(0).to_vec());
        let observer = log.with_timeout(DEADLINE).topic("jobs").group("workers");
        let draining = async {
            if of_node {
                assert_eq!(cluster.client().drain(DEADLINE).await, 0)
            } else {
                worker.drain().await.unwrap()
            }
        };
        let finishing = async {
            wait_for(&observer, |status| status.in_flight == 1).await;
            opens.wait().await;
        };
        tokio::join!(draining, finishing);
        assert_eq!(worker.wait().await, Ok(()));
        let status = observer.status().await.unwrap();
        assert_eq!((status.members, status.in_flight, status.delayed), (0, 0, 0));
        assert!(status.counts.acked > 5, "{status:?}");
        observer.topic().append(Record::new("50")).await.unwrap();
        let rest = observer.consumer("next").join().await.unwrap().fetch(50).await.unwrap();
        assert!(rest.iter().all(|delivery| delivery.tries == 1));
    }
}

#[tokio::test]
async fn dead_letters_are_inspected_and_redriven_beyond_one_batch() {
    const JOBS: u64 = 1_100;
    let (_cluster, group) = queue(1, JOBS, GroupOptions::default()).await;
    let headers = Headers::from_pairs([("tenant", "a")]).unwrap();
    let last = Record::with_key("k", "v");
    group.topic().append(last.clone().with_headers(headers.clone())).await.unwrap();
    let worker = group.worker("w").concurrency(256).jobs_max(JOBS + 1);
    let worker = worker.start(|job| async { Ok(job.bury().await?) }).await.unwrap();
    timeout(DEADLINE, worker.wait()).await.unwrap().unwrap();

    let dead = group.dead_record(JOBS).await.unwrap().unwrap();
    assert_eq!((dead.tries, dead.stored.unwrap().record, dead.headers), (1, last, headers));
    let page = group.dead_records(7, 2).await.unwrap();
    let values = page.iter().map(|dead| dead.stored.as_ref().unwrap().decode::<u64>().unwrap());
    assert_eq!(values.collect::<Vec<_>>(), [7, 8]);

    group.topic().trim(1).await.unwrap();
    assert_eq!(group.dead_record(0).await, Err(GroupError::Removed { offset: 0, first: 1 }));
    assert_eq!(group.drop_dead(&[1, 1]).await.unwrap(), [Outcome::Done, Outcome::Stale]);
    assert_eq!(group.dead_record(1).await, Ok(None));
    let expected: Vec<_> = (2..=JOBS).map(|offset| (offset, Outcome::Done)).collect();
    assert_eq!(group.requeue_all().await.unwrap(), expected);
    assert_eq!(group.drop_all_dead().await.unwrap(), []);
}

#[tokio::test]
async fn values_and_records_are_serde_types_that_others_read_as_json() {
    let (cluster, group) = queue(1, 2, GroupOptions::default()).await;
    let page = group.topic().read(1, ReadLimits::default()).await.unwrap();
    assert_eq!(page.records[0].decode(), Ok(1_u8));

    let kv = cluster.kv().with_timeout(DEADLINE);
    let order = ("tea".to_owned(), 2_u8);
    let mut watch = kv.watch(KeyRange::prefix("order")).await.unwrap();
    kv.txn().then(Operation::set("order", json::encode(&order).unwrap())).await.unwrap();
    assert_eq!(kv.get("order").await.unwrap().unwrap().value, r#"["tea",2]"#);
    assert_eq!(kv.get("order").decode().await, Ok(Some(order.clone())));
    assert_eq!(watch.next().await.unwrap().decode(), Ok(Some(order)));
    let mismatch = kv.get("order").decode::<u8>().await.unwrap_err();
    assert_eq!(mismatch.code(), ErrorCode::InvalidPayload);
}
