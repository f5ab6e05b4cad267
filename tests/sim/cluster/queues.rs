//! Queues on three members in virtual time: the status and cancellation of jobs through failovers,
//! priorities, deploys, and what the copies of a queue keep.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use zmesh::Node;
use zmesh::dump::{Export, Import, Reader};
use zmesh::jobs::{
    Error, JobHandle, JobState, JobStatus, Jobs, StopReason, Timing, decode, encode,
};
use zmesh::kv::{Kv, Operation};
use zmesh::log::groups::{
    Backoff, Delivery, GroupOptions, GroupPolicy, Job, JobError, Start, Worker,
};
use zmesh::log::{Log, QueueOptions, Record, TopicOptions};
use zmesh::mirror::{self, ClusterMirror};
use zmesh_base::Wall;
use zmesh_testkit::plan::ms;
use zmesh_testkit::scale;

use super::site::{MEMBERS, Site};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3_600);

pub(super) struct QueueWorld {
    pub(super) rng: fastrand::Rng,
    pub(super) site: Site,
    pub(super) node: Node,
}

/// What the handlers and the producer have seen of one job.
#[derive(Debug, Default)]
struct ObservedJob {
    starts: Vec<Instant>,
    has_succeeded: bool,
    is_buried: bool,
    /// Whether a cancellation was requested, and when one was confirmed.
    may_be_cancelled: bool,
    cancelled: Option<Instant>,
    /// The first state that can no longer change.
    end: Option<JobState>,
}

type Observations = Arc<Mutex<BTreeMap<usize, ObservedJob>>>;

impl QueueWorld {
    pub(super) async fn start(seed: u64) -> Self {
        Self::at(&Wall::set_by_hand(Duration::from_secs(1_600_000_000)), seed).await
    }

    pub(super) async fn at(wall: &Wall, seed: u64) -> Self {
        let mut rng = fastrand::Rng::with_seed(seed);
        let site = Site::start(wall, &mut rng);
        let node = site.client(&mut rng);
        sleep(SECOND * 3).await;
        Self { rng, site, node }
    }

    pub(super) fn queue(&self, name: &str) -> Jobs {
        queue_at(&self.node, name)
    }

    /// A worker on a node of its own. A job's number decides how often it fails, and whether for good.
    async fn worker(&mut self, seen: &Observations) -> (Node, Worker) {
        let node = self.site.client(&mut self.rng);
        let seen = Arc::clone(seen);
        let handler = move |job: Job, number: usize| {
            let seen = Arc::clone(&seen);
            async move {
                seen.lock().entry(number).or_default().starts.push(Instant::now());
                sleep(ms(number as u64 % 7 * 150)).await;
                if number.is_multiple_of(11) {
                    seen.lock().entry(number).or_default().is_buried = true;
                    job.bury().await?;
                } else if job.tries as usize <= number % 3 {
                    return Err(JobError::from("not yet"));
                } else {
                    seen.lock().entry(number).or_default().has_succeeded = true;
                }
                Ok(number)
            }
        };
        let worker = queue_at(&node, "jobs").work(handler).concurrency(2).start().await.unwrap();
        (node, worker)
    }

    /// Kills the leader of a Raft group, and starts it again.
    pub(super) async fn fail_over(&mut self) {
        let host = &self.site.members[0].1;
        let replicas = Vec::from_iter(host.replicas().map(|(_, replica)| replica.clone()));
        let leader = replicas[self.rng.usize(..replicas.len())].ready(MINUTE).await.unwrap();
        let member = (0..MEMBERS).find(|it| *self.site.members[*it].0.id() == leader).unwrap();
        self.site.kill(member).await;
        sleep(ms(self.rng.u64(..2_000))).await;
        self.site.members[member] = self.site.member(member, &mut self.rng);
    }
}

pub(super) fn queue_at(node: &Node, name: &str) -> Jobs {
    let topic = Log::new(node).with_timeout(MINUTE).topic(name);
    Jobs::of(&Kv::new(node).with_timeout(MINUTE), &topic).into_queue()
}

impl ObservedJob {
    fn check(&mut self, number: usize, status: &JobStatus) {
        let is_possible = match status.state {
            JobState::Cancelled => self.may_be_cancelled,
            JobState::Dead => self.is_buried,
            JobState::Done => {
                self.has_succeeded && status.result.as_deref().map(decode) == Some(Ok(number))
            }
            JobState::Retrying => status.tries > 0 && status.failure.is_some(),
            JobState::Running | JobState::Waiting | _ => true,
        };
        let is_stable = self.end.is_none_or(|end| end == status.state);
        let is_obeyed =
            self.cancelled.is_none_or(|at| self.starts.iter().all(|start| *start <= at));
        assert!(is_possible && is_stable && is_obeyed, "job {number}: {status:?} after {self:?}");
        self.end =
            Some(status.state).filter(|it| matches!(it, JobState::Cancelled | JobState::Done));
    }
}

/// Enqueues, inspects and cancels jobs until `end`.
async fn produce(
    queue: Jobs,
    seen: Observations,
    mut rng: fastrand::Rng,
    end: Instant,
) -> Vec<JobHandle> {
    let mut jobs = Vec::new();
    while Instant::now() < end {
        let job = queue.enqueue(&jobs.len());
        jobs.push(if rng.bool() { job.after(ms(rng.u64(..2_000))) } else { job }.await.unwrap());
        sleep(ms(rng.u64(..300))).await;
        let number = jobs.len().saturating_sub(rng.usize(1..12));
        if rng.bool() {
            seen.lock().entry(number).or_default().may_be_cancelled = true;
            if jobs[number].cancel().await.unwrap() {
                let mut seen = seen.lock();
                let job = seen.entry(number).or_default();
                assert_ne!(
                    job.end.replace(JobState::Cancelled),
                    Some(JobState::Done),
                    "job {number}"
                );
                job.cancelled.get_or_insert_with(Instant::now);
            }
        }
        let status = jobs[number].status().await.unwrap();
        seen.lock().entry(number).or_default().check(number, &status);
    }
    jobs
}

#[tokio::test(start_paused = true)]
async fn status_is_true_and_no_cancelled_job_starts_through_failovers_and_deploys() {
    let mut ends = BTreeMap::<JobState, usize>::new();
    for seed in 0..scale(2, 40) {
        let mut world = QueueWorld::start(seed).await;
        let seen = Observations::default();
        let mut workers = vec![world.worker(&seen).await, world.worker(&seen).await];
        let end = Instant::now() + SECOND * 20;
        let producer =
            tokio::spawn(produce(world.queue("jobs"), Arc::clone(&seen), world.rng.fork(), end));
        while Instant::now() < end {
            sleep(ms(world.rng.u64(500..3_000))).await;
            if world.rng.bool() {
                world.fail_over().await;
                continue;
            }
            let (node, worker) = workers.remove(0);
            drop(worker.shutdown(ms(world.rng.u64(..500))).await);
            node.stop().await;
            workers.push(world.worker(&seen).await);
        }
        for (number, job) in producer.await.unwrap().into_iter().enumerate() {
            let result = job.result::<usize>(MINUTE * 3).await;
            let status = job.status().await.unwrap();
            let expected = match result {
                Ok(_) => JobState::Done,
                Err(Error::Cancelled) => JobState::Cancelled,
                Err(Error::Failed(_)) => JobState::Dead,
                Err(error) => panic!("seed {seed}, job {number}: {error}"),
            };
            assert_eq!(status.state, expected, "seed {seed}, job {number}");
            seen.lock().entry(number).or_default().check(number, &status);
            *ends.entry(status.state).or_default() += 1;
        }
    }
    assert!(ends.len() == 3 && ends.values().all(|count| *count > 3), "{ends:?}");
}

#[tokio::test(start_paused = true)]
async fn queue_is_served_only_while_those_before_it_are_empty() {
    let world = QueueWorld::start(0).await;
    let [urgent, bulk] = ["urgent", "bulk"].map(|name| world.queue(name));
    let order = Arc::new(Mutex::new(String::new()));
    let noted = Arc::clone(&order);
    let note = move |_, letter: char| {
        noted.lock().push(letter);
        work_for(SECOND)
    };
    for (queue, letter) in [(&bulk, 'b'), (&urgent, 'U')].repeat(3) {
        queue.enqueue(&letter).await.unwrap();
    }
    let _worker = urgent.work(note.clone()).then(&bulk, note).start().await.unwrap();
    sleep(ms(3_500)).await;
    urgent.enqueue(&'V').await.unwrap();
    sleep(SECOND * 9).await;
    urgent.enqueue(&'W').await.unwrap().result::<()>(SECOND * 2).await.unwrap();
    bulk.enqueue(&'c').await.unwrap().result::<()>(SECOND * 2).await.unwrap();
    assert_eq!(*order.lock(), "UUUbVbbWc");
}

#[tokio::test(start_paused = true)]
async fn queues_take_turns_although_the_first_keeps_failing() {
    let world = QueueWorld::start(0).await;
    let [failing, mails] = ["failing", "mails"].map(|name| world.queue(name));
    failing.enqueue_many(0..40).await.unwrap();
    let time_out = async |_, _: u8| {
        sleep(SECOND).await;
        Err::<(), JobError>("no answer".into())
    };
    let _worker =
        failing.work(time_out).and(&mails, async |_, (): ()| Ok(())).start().await.unwrap();
    for _ in 0..3 {
        sleep(SECOND * 10).await;
        mails.enqueue(&()).await.unwrap().result::<()>(SECOND * 3).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn full_store_neither_kills_nor_repeats_a_job_that_has_run() {
    let world = QueueWorld::start(0).await;
    let kv = Kv::new(&world.node).with_timeout(MINUTE);
    let mut limits = kv.state().await.unwrap().limits;
    limits.bytes_max = 1 << 20;
    kv.limits(limits).await.unwrap();
    for bytes in [100_000, 1_000, 1] {
        for number in 0.. {
            if kv.set(format!("{bytes}/{number}"), vec![0; bytes]).await.is_err() {
                break;
            }
        }
    }
    let queue = world.queue("jobs");
    let fill = async |_, bytes: usize| Ok("x".repeat(bytes));
    let _worker = queue.work(fill).start().await.unwrap();
    let small = queue.enqueue(&2).await.unwrap();
    let large = queue.enqueue(&10_000).await.unwrap();
    assert_eq!(small.result::<String>(MINUTE).await.unwrap(), "xx");
    assert!(matches!(large.result::<String>(MINUTE).await, Err(Error::Unstored(_))));
    let failure = large.status().await.unwrap().failure.unwrap();
    assert!(failure.error.contains("cannot be stored"), "{failure:?}");
    for job in [small, large] {
        let status = job.status().await.unwrap();
        assert_eq!((status.state, status.tries), (JobState::Done, 1));
    }
}

#[tokio::test(start_paused = true)]
async fn topic_that_would_drop_a_job_accepts_none() {
    let world = QueueWorld::start(0).await;
    let queue = world.queue("jobs");
    let topic = Log::new(&world.node).topic("jobs");
    topic.create(TopicOptions { records: Some(20), ..TopicOptions::default() }).await.unwrap();
    for _ in 0..2 {
        assert!(matches!(queue.enqueue(&()).await, Err(Error::Invalid(_))));
    }
    let plain = Jobs::of(&Kv::new(&world.node), &topic);
    assert!(matches!(plain.enqueue(&()).await, Err(Error::Invalid(_))));
    let periodic = queue.periodic("hourly", Timing::every(HOUR), &());
    assert!(matches!(periodic.await, Err(Error::Invalid(_))));
    topic.configure_queue(QueueOptions::JOBS).await.unwrap();
    queue.enqueue(&()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn interrupted_job_keeps_its_attempt_and_is_redelivered_immediately() {
    let mut world = QueueWorld::start(0).await;
    let job = world.queue("jobs").enqueue(&()).await.unwrap();
    for is_node_drained in [false, true] {
        let node = world.site.client(&mut world.rng);
        let worker = queue_at(&node, "jobs").work(|_, (): ()| work_for(HOUR));
        let worker = worker.start().await.unwrap();
        sleep(SECOND).await;
        let status = job.status().await.unwrap();
        assert_eq!(
            (status.state, status.tries, status.worker),
            (JobState::Running, 1, Some(node.id().to_string()))
        );
        assert_eq!(job.cancel().await, Ok(false));
        if is_node_drained {
            node.drain(SECOND).await;
        } else {
            worker.shutdown(SECOND).await.unwrap();
        }
        let status = job.status().await.unwrap();
        assert_eq!((status.state, status.tries), (JobState::Waiting, 0));
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "full tier: simulates a quarter of an hour"]
async fn job_outlasts_a_dependency_that_is_down_for_ten_minutes() {
    let world = QueueWorld::start(0).await;
    let queue = world.queue("jobs");
    let back = Instant::now() + MINUTE * 10;
    let call = move |_, (): ()| async move {
        (Instant::now() > back).then_some(()).ok_or_else(|| "down".into())
    };
    let _worker = queue.work(call).start().await.unwrap();
    let job = queue.enqueue(&()).await.unwrap();
    job.result::<()>(HOUR).await.unwrap();
    assert!(back.elapsed() <= MINUTE * 3 + SECOND && job.status().await.unwrap().tries < 13);
}

/// Takes the next job of a queue, and lets its ack timeout pass.
async fn lose_job(queue: &Jobs) -> Delivery {
    let mut consumer = queue.topic().group("workers").consumer("late").join().await.unwrap();
    let delivery = consumer.next().await.unwrap();
    sleep(SECOND * 2).await;
    delivery
}

#[tokio::test(start_paused = true)]
async fn first_of_a_cancellation_and_a_late_commit_decides() {
    let mut world = QueueWorld::start(0).await;
    let kv = Kv::new(&world.node).with_timeout(MINUTE);
    let options = GroupOptions { ack_timeout: SECOND, ..GroupOptions::default() };
    let policy = GroupPolicy::default().backoff(Backoff::new(HOUR));
    let queue = world.queue("jobs");
    queue.enqueue(&()).after(HOUR * 9).await.unwrap();
    queue.topic().group("workers").create_with(Start::First, options, policy).await.unwrap();
    let mut outcomes = BTreeMap::<bool, u32>::new();
    for number in 0..scale(60, 600) {
        let job = queue.enqueue(&()).await.unwrap();
        let late = lose_job(&queue).await;
        // Its acknowledgement has the relay report the settled offsets around it.
        queue.enqueue(&()).await.unwrap();
        let neighbour = lose_job(&queue).await;
        let key = format!("booked/{number}");
        let delays = [(); 3].map(|()| ms(world.rng.u64(..60)));
        let cancel = async |delay| {
            sleep(delay).await;
            job.cancel().await.unwrap()
        };
        let commit = async {
            sleep(delays[2]).await;
            kv.txn().then_ack(&neighbour).await.unwrap();
            let txn = kv.txn().then(Operation::set(key.clone(), "")).then_ack(&late);
            let has_committed = !txn.await.unwrap().was_processed;
            drop(queue.complete(late, encode(&number).unwrap()).await);
            has_committed
        };
        let (first, second, has_committed) =
            tokio::join!(cancel(delays[0]), cancel(delays[1]), commit);
        sleep(SECOND).await;
        let status = job.status().await.unwrap();
        let is_booked = kv.get(key).await.unwrap().is_some();
        let listed = queue.list(JobState::Cancelled, None, 1_000).await.unwrap().jobs.len();
        *outcomes.entry(has_committed).or_default() += 1;
        let state = if has_committed { JobState::Done } else { JobState::Cancelled };
        assert_eq!(
            (!first, !second, is_booked, status.result.is_some(), status.state),
            (has_committed, has_committed, has_committed, has_committed, state),
            "job {number}"
        );
        assert!(listed <= outcomes.get(&false).map_or(0, |it| *it as usize), "job {number}");
    }
    assert_eq!(outcomes.len(), 2, "{outcomes:?}");
}

#[tokio::test(start_paused = true)]
async fn reader_that_starts_first_takes_no_job_from_the_workers() {
    let world = QueueWorld::start(0).await;
    for (number, (reader_is_first, group)) in
        [(false, None), (false, Some("own")), (true, None), (true, Some("own"))].iter().enumerate()
    {
        let queue = world.queue(&format!("jobs{number}"));
        let audit = queue.topic().group("audit");
        if *reader_is_first {
            audit.consumer("ada").join().await.unwrap().leave().await.unwrap();
        }
        let job = queue.enqueue(&20).await.unwrap();
        let mut reader = audit.consumer("ada").join().await.unwrap();
        reader.next().await.unwrap().ack().await.unwrap();
        sleep(SECOND).await;
        let listed = queue.list(JobState::Waiting, None, 9).await.unwrap().jobs.len();
        assert_eq!((job.status().await.unwrap().state, listed), (JobState::Waiting, 1), "{number}");
        let worker = queue.work(async |_, it: u8| Ok(it + 1));
        let _worker = group.iter().fold(worker, |it, name| it.group(*name)).start().await.unwrap();
        assert_eq!(job.result::<u8>(MINUTE).await, Ok(21));
        sleep(SECOND).await;
        let view = queue.topic().view().await.unwrap();
        assert_eq!((view.first, view.cursors), (1, 0), "{number}");
    }
}

#[tokio::test(start_paused = true)]
async fn retries_follow_the_worker_that_has_started_last() {
    let world = QueueWorld::start(0).await;
    let queue = world.queue("jobs");
    let failing = || queue.work(async |_, (): ()| Err::<(), _>(JobError::from("down")));
    let backoff = Backoff::new(SECOND * 10).factor(1.0).jitter(0.0);
    for (worker, tries) in
        [(failing().tries(3).backoff(backoff), 3), (failing().tries(2), 2), (failing(), 2)]
    {
        let job = queue.enqueue(&()).await.unwrap();
        let began = Instant::now();
        let worker = worker.start().await.unwrap();
        assert!(matches!(job.result::<()>(HOUR).await, Err(Error::Failed(_))));
        assert_eq!(job.status().await.unwrap().tries, tries);
        assert_eq!(began.elapsed().as_secs() / 10, u64::from(tries) - 1);
        worker.drain().await.unwrap();
    }
    assert!(failing().tries(0).start().await.is_err());
}

#[tokio::test(start_paused = true)]
async fn stopped_queue_says_why() {
    let world = QueueWorld::start(0).await;
    let [serial, skipped] = ["serial", "skipped"].map(|name| world.queue(name));
    Log::new(&world.node).topic("skipped").configure_queue(QueueOptions::JOBS).await.unwrap();
    for queue in [&serial, &serial, &skipped] {
        queue.enqueue(&()).await.unwrap();
    }
    let one = GroupOptions { pending_max: 1, ..GroupOptions::default() };
    serial.topic().group("workers").create(Start::First, one).await.unwrap();
    let _worker =
        serial.work(async |job: Job, (): ()| Ok(job.postpone(HOUR).await?)).start().await.unwrap();
    skipped.topic().group("late").create(Start::End, GroupOptions::default()).await.unwrap();
    sleep(SECOND).await;
    let queues = Log::new(&world.node).queues().await.unwrap();
    let reasons = Vec::from_iter(queues.iter().flat_map(|it| &it.stops).map(|it| it.reason));
    assert_eq!(reasons, [StopReason::Window, StopReason::Unclaimed]);
    let refused = skipped.work(async |_, (): ()| Ok(())).start().await.unwrap_err();
    assert!(refused.to_string().contains("consumer groups late"), "{refused}");
}

/// In the full tier there are more postponed jobs than the position of a consumer group has room for.
#[tokio::test(start_paused = true)]
async fn postponed_jobs_delay_no_other_and_every_state_reaches_the_copies() {
    let source = QueueWorld::start(0).await;
    let standby = QueueWorld::at(&source.site.wall, 1).await;
    let restored = QueueWorld::at(&source.site.wall, 2).await;
    let mirror = ClusterMirror::new(&source.node, &standby.node);
    let mirror = tokio::spawn(async move { mirror.run().await });
    let queue = source.queue("jobs");
    let act = async |job: Job, action: String| match &action[..] {
        "postpone" => Ok(job.postpone(HOUR).await?),
        "bury" => Ok(job.into_delivery().bury_with("no ink").await?),
        _ => Ok(()),
    };
    let worker = queue.work(act).concurrency(200).start().await.unwrap();
    let mut ids = vec![queue.enqueue("finish").await.unwrap().id()];
    let postponed = scale(5_000, 140_000);
    for _ in 0..postponed / 1_000 {
        queue
            .topic()
            .append_batch(vec![Record::new(encode("postpone").unwrap()); 1_000])
            .await
            .unwrap();
    }
    for job in
        [queue.enqueue("bury"), queue.enqueue("postpone").after(SECOND), queue.enqueue("finish")]
    {
        ids.push(job.await.unwrap().id());
    }
    queue.job(&ids[3]).unwrap().result::<()>(MINUTE * 5).await.unwrap();
    sleep(SECOND * 2).await;
    worker.drain().await.unwrap();
    for (delay, is_cancelled) in
        [(None, false), (None, true), (Some(HOUR), false), (Some(HOUR), true)]
    {
        let job = delay
            .into_iter()
            .fold(queue.enqueue("finish"), |it, delay| it.after(delay))
            .await
            .unwrap();
        assert!(!is_cancelled || job.cancel().await.unwrap());
        ids.push(job.id());
    }
    sleep(SECOND * 5).await;
    assert_eq!(
        zmesh_copies::mirror::compare(&source.node, &standby.node).await.unwrap().differing,
        [""; 0]
    );
    mirror.abort();
    sleep(SECOND * 10).await;
    mirror::promote_all(&standby.node).await.unwrap();
    let mut dump = Vec::new();
    let counts =
        Export::new(&source.node, "zmesh").write(&mut dump, &mut |_, _, _| {}).await.unwrap();
    let mut import = Import::new(&restored.node);
    import.check(|| Reader::new(&dump[..])).await.unwrap();
    import.run(Reader::new(&dump[..]).unwrap(), counts, &mut |_, _, _| {}).await.unwrap();

    let expected = describe(&source, &ids).await;
    let states = Vec::from_iter(expected.iter().map(|it| it.0.name()));
    assert_eq!(
        states,
        ["done", "dead", "retrying", "done", "waiting", "cancelled", "waiting", "cancelled"]
    );
    for copy in [&source, &standby, &restored] {
        assert_eq!(describe(copy, &ids).await, expected);
        let summary = Log::new(&copy.node).queues().await.unwrap().remove(0);
        assert_eq!(
            [summary.waiting, summary.delayed, summary.retrying, summary.dead],
            [1, 1, postponed + 1, 1]
        );
        let listed = copy.queue("jobs").list(JobState::Dead, None, 9).await.unwrap().jobs;
        assert_eq!(Vec::from_iter(listed.iter().map(|it| &it.id)), [&ids[1]]);
    }
}

async fn describe(world: &QueueWorld, ids: &[String]) -> Vec<(JobState, u32, Option<String>)> {
    let mut all = Vec::new();
    for id in ids {
        let status = world.queue("jobs").job(id).unwrap().status().await;
        let status = status.unwrap_or_else(|error| panic!("{id}, after {all:?}: {error}"));
        all.push((status.state, status.tries, status.failure.map(|it| it.error)));
    }
    all
}

async fn work_for(time: Duration) -> Result<(), JobError> {
    sleep(time).await;
    Ok(())
}
