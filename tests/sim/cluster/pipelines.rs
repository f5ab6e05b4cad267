//! Batches, limits, chosen ids and hooks on three members in virtual time: through kills and
//! failovers, and in the copies of a cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use zmesh::Node;
use zmesh::dump::{Export, Import, Reader};
use zmesh::jobs::{Error, JobHandle, JobState, Jobs, Rate, Timing, decode};
use zmesh::kv::{Kv, Operation};
use zmesh::log::Log;
use zmesh::log::groups::{Backoff, Job, JobError, Worker};
use zmesh::mirror::{self, ClusterMirror};
use zmesh_testkit::plan::ms;
use zmesh_testkit::scale;

use super::queues::{QueueWorld, queue_at};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3_600);
const TENANTS: u8 = 3;
const KEY_CONCURRENCY: usize = 2;
const KEY_RATE: usize = 6;
/// A fetch may be answered this long after the cluster has counted it, as in a failover.
const START_LAG: Duration = Duration::from_millis(300);

/// A document, and the number of one of its pages.
type Page = (u32, u32);
type PageOutcome = (JobState, Option<u32>);

/// What the handlers of all workers have seen.
#[derive(Debug, Default)]
struct Seen {
    /// The times at which pages have started, and the number that are running, by tenant.
    starts: BTreeMap<u8, Vec<Instant>>,
    running: BTreeMap<u8, usize>,
    running_max: usize,
    /// The job of each attempt of a join, with the states of its pages, by document.
    joins: BTreeMap<u32, Vec<(String, Vec<PageOutcome>)>>,
    /// The ids of the pages for which the hook has run.
    mourned: BTreeSet<String>,
}

type Shared = Arc<Mutex<Seen>>;

/// Counts a page as running until its handler ends or is dropped.
struct Running(Shared, u8);

impl Running {
    fn start(seen: &Shared, tenant: u8) -> Self {
        let mut locked = seen.lock();
        locked.starts.entry(tenant).or_default().push(Instant::now());
        let running = locked.running.entry(tenant).or_default();
        *running += 1;
        locked.running_max = locked.running[&tenant].max(locked.running_max);
        Self(Arc::clone(seen), tenant)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        *self.0.lock().running.entry(self.1).or_default() -= 1;
    }
}

fn tenant_of(document: u32) -> u8 {
    u8::try_from(document % u32::from(TENANTS)).unwrap()
}

/// A page's number decides whether it fails once, or always.
async fn render(seen: Shared, job: Job, page: Page) -> Result<u32, JobError> {
    let (document, number) = page;
    let _running = Running::start(&seen, tenant_of(document));
    tokio::select! {
        () = sleep(ms(u64::from(number % 4) * 100)) => {}
        () = job.lost() => return Err("lost".into()),
    }
    if number == 5 || number == 2 && job.tries == 1 {
        return Err("no ink".into());
    }
    Ok(number * 10)
}

async fn join(seen: Shared, job: Job, document: u32) -> Result<(), JobError> {
    let pages = job.batch()?.jobs().await?;
    let pages = pages.iter().map(|page| (page.state, page.decode_result().ok())).collect();
    seen.lock().joins.entry(document).or_default().push((job.job_id(), pages));
    Ok(())
}

async fn pipeline_worker(world: &mut QueueWorld, seen: &Shared) -> (Node, Worker) {
    let node = world.site.client(&mut world.rng);
    let [of_pages, of_hook, of_joins] = [(); 3].map(|()| Arc::clone(seen));
    let mourn = move |job: Job, _: Page| {
        of_hook.lock().mourned.insert(job.dead_job().unwrap().id);
        async { Ok(()) }
    };
    let worker = queue_at(&node, "pages")
        .work(move |job, page| render(Arc::clone(&of_pages), job, page))
        .tries(4)
        .backoff(Backoff::new(ms(100)))
        .key_concurrency(KEY_CONCURRENCY.try_into().unwrap())
        .key_rate(Rate::new(KEY_RATE.try_into().unwrap(), SECOND))
        .on_dead(mourn)
        .and(&queue_at(&node, "joins"), move |job, it| join(Arc::clone(&of_joins), job, it))
        .concurrency(4);
    let worker = worker.start().await.unwrap();
    (node, worker)
}

/// Enqueues documents until `end`, and cancels some of their pages. Returns each join with its size.
async fn produce(node: Node, mut rng: fastrand::Rng, end: Instant) -> Vec<(JobHandle, u32)> {
    let [pages, joins] = ["pages", "joins"].map(|name| queue_at(&node, name));
    let kv = Kv::new(&node).with_timeout(MINUTE);
    let mut all = Vec::new();
    for document in (0..).take_while(|_| Instant::now() < end) {
        let count = rng.u32(0..9);
        let batch = pages.enqueue_many((0..count).map(|number| (document, number)));
        let join = batch.key(vec![tenant_of(document)]).then(joins.enqueue(&document));
        let join = if rng.bool() {
            join.await.unwrap()
        } else {
            let prepared = join.prepare().await.unwrap();
            kv.txn().then(Operation::add("documents", 1)).then_enqueue(&prepared).await.unwrap();
            prepared.jobs()[0].clone()
        };
        if count > 0 && rng.u8(..3) == 0 {
            let batch = join.batch().await.unwrap().jobs().await.unwrap();
            let page = pages.job(&batch[rng.usize(..batch.len())].id).unwrap();
            while page.cancel().await.is_err() {}
        }
        all.push((join, count));
        sleep(ms(rng.u64(..900))).await;
    }
    all
}

/// Enqueues one id from two programs at once, again and again. Returns how many jobs that has added.
async fn produce_unique(node: Node, mut rng: fastrand::Rng, end: Instant) -> i64 {
    let queue = queue_at(&node, "unique");
    let mut added = 0;
    while Instant::now() < end {
        let enqueue = async || queue.enqueue(&()).id("17").await.unwrap();
        let jobs = <[_; 2]>::from(tokio::join!(enqueue(), enqueue()));
        added += jobs.iter().map(|job| i64::from(!job.is_duplicate())).sum::<i64>();
        let summaries = Log::new(&node).with_timeout(MINUTE).queues().await.unwrap();
        let summary = summaries.iter().find(|it| it.queue == "unique").unwrap();
        // A job that has committed stays running until the log learns of that.
        assert!(summary.waiting + summary.retrying <= 1, "{summary:?}");
        sleep(ms(rng.u64(..600))).await;
    }
    queue.job("17").unwrap().result::<()>(MINUTE).await.unwrap();
    added
}

/// Kills a worker or the leader of a Raft group every few seconds until `end`.
async fn disturb(world: &mut QueueWorld, seen: &Shared, end: Instant) -> Vec<(Node, Worker)> {
    let mut workers = vec![pipeline_worker(world, seen).await, pipeline_worker(world, seen).await];
    while Instant::now() < end {
        sleep(ms(world.rng.u64(500..3_000))).await;
        if world.rng.bool() {
            world.fail_over().await;
            continue;
        }
        let (node, worker) = workers.remove(0);
        if world.rng.bool() {
            drop(worker.shutdown(ms(world.rng.u64(..500))).await);
        }
        node.stop().await;
        workers.push(pipeline_worker(world, seen).await);
    }
    workers
}

#[tokio::test(start_paused = true)]
async fn each_join_fires_once_and_no_limit_is_exceeded_through_kills_and_failovers() {
    let mut states = BTreeSet::new();
    for seed in 0..scale(1, 40) {
        let mut world = QueueWorld::start(seed).await;
        let seen = Shared::default();
        let kv = Kv::new(&world.node).with_timeout(MINUTE);
        let counter = kv.clone();
        let count = move |job: Job, (): ()| {
            let txn = counter.txn().then(Operation::add("unique", 1)).then_ack(&job);
            async move {
                sleep(ms(400)).await;
                txn.await?;
                drop(job);
                Ok(())
            }
        };
        let _unique = world.queue("unique").work(count).concurrency(4).start().await.unwrap();
        let end = Instant::now() + SECOND * 20;
        let producer = tokio::spawn(produce(world.node.clone(), world.rng.fork(), end));
        let added = tokio::spawn(produce_unique(world.node.clone(), world.rng.fork(), end));
        let _workers = disturb(&mut world, &seen, end).await;

        let mut dead = BTreeSet::new();
        let joins = producer.await.unwrap();
        for (document, (join, count)) in (0..).zip(&joins) {
            join.result::<()>(MINUTE * 5).await.unwrap();
            let pages = join.batch().await.unwrap().jobs().await.unwrap();
            let expected = (0..*count).zip(&pages).map(|(number, page)| {
                (page.state, (page.state == JobState::Done).then_some(number * 10))
            });
            let expected = (join.id(), Vec::from_iter(expected));
            let attempts = seen.lock().joins[&document].clone();
            // A dead page may have been cancelled since.
            let ended = |it: &(String, Vec<(JobState, Option<u32>)>)| {
                let pages = it.1.iter().map(|(state, result)| (state.is_over(), *result));
                (it.0.clone(), Vec::from_iter(pages))
            };
            assert!(pages.iter().all(|page| page.state.is_over()), "seed {seed}: {pages:?}");
            assert!(
                attempts.iter().all(|it| ended(it) == ended(&expected)),
                "seed {seed}: {attempts:?}"
            );
            states.extend(pages.iter().map(|page| page.state));
            dead.extend(pages.into_iter().filter(|it| it.state == JobState::Dead).map(|it| it.id));
        }
        let added = added.await.unwrap().to_string();
        sleep(MINUTE).await;
        assert_eq!(world.queue("joins").topic().view().await.unwrap().next, joins.len() as u64);
        assert_eq!(kv.get("unique").await.unwrap().unwrap().value, added, "seed {seed}");
        let hooks = world.queue("pages.dead").topic().view().await.unwrap().next;
        let seen = seen.lock();
        assert!(
            seen.mourned.is_superset(&dead) && hooks == seen.mourned.len() as u64,
            "seed {seed}"
        );
        assert_eq!(seen.running_max, KEY_CONCURRENCY, "seed {seed}");
        for window in seen.starts.values().flat_map(|starts| starts.windows(KEY_RATE + 1)) {
            assert!(window[KEY_RATE] - window[0] + START_LAG >= SECOND, "seed {seed}: {window:?}");
        }
    }
    assert_eq!(states, [JobState::Dead, JobState::Cancelled, JobState::Done].into());
}

#[tokio::test(start_paused = true)]
async fn every_kind_of_job_has_one_id_and_one_status() {
    let world = QueueWorld::start(0).await;
    let queue = world.queue("jobs");
    let kv = Kv::new(&world.node);
    let mut jobs = vec![
        queue.enqueue("called").await.unwrap(),
        queue.enqueue("delayed").after(SECOND).await.unwrap(),
        queue.enqueue("named").id("a/b c").after(SECOND).await.unwrap(),
    ];
    for job in [queue.enqueue("committed"), queue.enqueue("held").after(SECOND)] {
        let prepared = job.prepare().await.unwrap();
        kv.txn().then_enqueue(&prepared).await.unwrap();
        jobs.extend_from_slice(prepared.jobs());
    }
    let mut ids = BTreeSet::new();
    for job in &jobs {
        assert_eq!(job.status().await.unwrap().state, JobState::Waiting);
        ids.insert(job.id());
    }
    assert_eq!(listed_ids(&queue, JobState::Waiting).await, ids);
    queue.periodic("once", Timing::every(MINUTE), "periodic").await.unwrap();
    let own_id = async |job: Job, _: String| {
        sleep(SECOND).await;
        Ok(job.job_id())
    };
    let _worker = queue.work(own_id).name("ada").start().await.unwrap();
    sleep(MINUTE + SECOND * 5).await;
    let done = listed_ids(&queue, JobState::Done).await;
    assert!(done.is_superset(&ids) && done.len() == 6, "{done:?}");
    let mut payloads = BTreeSet::<String>::new();
    for id in done {
        let status = queue.job(&id).unwrap().status().await.unwrap();
        let [enqueued, started, ended] =
            [status.enqueued, status.started, status.time].map(Option::unwrap);
        assert!(enqueued <= started && (1_000..1_100).contains(&(ended - started)), "{status:?}");
        assert_eq!((status.decode_result(), status.worker.as_deref()), (Ok(id), Some("ada")));
        payloads.insert(decode(&status.record.unwrap().record.value).unwrap());
    }
    assert_eq!(payloads.len(), 6);
}

/// Lists them one by one, so that every page starts where the last has ended.
async fn listed_ids(queue: &Jobs, state: JobState) -> BTreeSet<String> {
    let mut ids = BTreeSet::new();
    let mut from = None;
    loop {
        let page = queue.list(state, from.as_deref(), 1).await.unwrap();
        page.jobs.into_iter().for_each(|job| assert!(ids.insert(job.id)));
        from = page.next;
        if from.is_none() {
            return ids;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn cancelled_job_keeps_its_payload_and_frees_its_id() {
    let world = QueueWorld::start(0).await;
    let queue = world.queue("jobs");
    let _worker = queue.work(async |_, (): ()| Ok(())).start().await.unwrap();
    let none = world.queue("none").enqueue_many([0]);
    for job in [
        queue.enqueue(&7).after(HOUR),
        queue.enqueue(&7).id("7").after(HOUR),
        none.then(queue.enqueue(&7)),
    ] {
        let job = job.await.unwrap();
        assert_eq!([job.cancel().await, job.cancel().await], [Ok(true), Ok(true)]);
        let status = job.status().await.unwrap();
        let payload = decode(&status.record.unwrap().record.value);
        assert_eq!((status.state, payload), (JobState::Cancelled, Ok(7)));
        assert_eq!(job.result::<()>(SECOND).await, Err(Error::Cancelled));
    }
    let again = queue.enqueue(&()).id("7").await.unwrap();
    assert_eq!((again.is_duplicate(), again.result(SECOND).await), (false, Ok(())));
}

#[tokio::test(start_paused = true)]
async fn retry_runs_now_and_stopped_job_cannot_commit() {
    let world = QueueWorld::start(0).await;
    let queue = world.queue("jobs");
    let kv = Kv::new(&world.node);
    let store = kv.clone();
    let handler = move |job: Job, (): ()| {
        let store = store.clone();
        async move {
            (job.tries > 1).then_some(()).ok_or("not yet")?;
            job.lost().await;
            store.set("told", "").await?;
            store.txn().then(Operation::set("booked", "")).then_ack(&job).await?;
            Ok("late")
        }
    };
    let _worker = queue.work(handler).backoff(Backoff::new(HOUR)).start().await.unwrap();
    let job = queue.enqueue(&()).await.unwrap();
    sleep(SECOND).await;
    assert_eq!(job.requeue().await, Ok(true));
    sleep(SECOND).await;
    assert_eq!(
        [job.requeue().await, job.cancel().await, job.stop().await],
        [false, false, true].map(Ok)
    );
    sleep(SECOND * 4).await;
    let [told, booked] =
        [kv.get("told").await, kv.get("booked").await].map(|it| it.unwrap().is_some());
    let status = job.status().await.unwrap();
    assert_eq!(
        (told, booked, status.state, status.result),
        (true, false, JobState::Cancelled, None)
    );
}

#[tokio::test(start_paused = true)]
async fn fatal_error_runs_the_hook_and_a_dead_job_gives_up_its_id() {
    let world = QueueWorld::start(0).await;
    let queue = world.queue("jobs");
    let parse = async |_, text: String| Ok(text.parse::<u8>()?);
    let hook =
        async |job: Job, text: String| Ok((text, job.dead_job().map(|it| (it.id, it.error))));
    let worker = queue.work(parse).fatal::<std::num::ParseIntError>().on_dead(hook);
    let _worker = worker.start().await.unwrap();
    let job = queue.enqueue("x").id("sum").await.unwrap();
    assert!(matches!(job.result::<u8>(SECOND).await, Err(Error::Failed(_))));
    sleep(SECOND).await;
    let hooks = world.queue("jobs.dead").list(JobState::Done, None, None).await.unwrap().jobs;
    let dead = ("sum".to_owned(), "invalid digit found in string".to_owned());
    assert_eq!(
        Vec::from_iter(hooks.iter().map(|it| it.decode_result())),
        [Ok(("x".to_owned(), dead))]
    );
    queue.enqueue("4").id("sum").await.unwrap();
    assert_eq!(queue.job("sum").unwrap().result(SECOND).await, Ok(4));
    assert_eq!(listed_ids(&queue, JobState::Dead).await, BTreeSet::new());
}

/// In the full tier, the batch takes several writes and pages.
#[tokio::test(start_paused = true)]
async fn results_outlast_a_slow_batch_and_then_leave_nothing_behind() {
    let world = QueueWorld::start(0).await;
    let [pages, joins] = ["pages", "joins"].map(|name| world.queue(name));
    let count = scale(300, 100_000_u64);
    let echo = async |_, number: u64| {
        sleep(if number == 1 { SECOND * 20 } else { Duration::ZERO }).await;
        Ok(number)
    };
    let sum = async |job: Job, (): ()| {
        let pages = job.batch()?.jobs().await?;
        Ok(pages.iter().map(|page| page.decode_result::<u64>()).sum::<Result<u64, _>>()?)
    };
    let _worker = pages.work(echo).and(&joins, sum).concurrency(200).start().await.unwrap();
    let keep = SECOND * 5;
    let batch = pages.enqueue_many(0..count).keep_result(keep);
    let join = batch.then(joins.enqueue(&()).keep_result(keep)).await.unwrap();
    let progress = join.batch().await.unwrap().progress().await.unwrap();
    assert!(u64::from(progress.total) == count && progress.done < progress.total, "{progress:?}");
    assert_eq!(join.result(MINUTE * 30).await, Ok(count * (count - 1) / 2));
    joins.enqueue(&()).id("brief").keep_result(keep).await.unwrap().stop().await.unwrap();
    let declined = pages.enqueue(&0).id("declined").keep_result(Duration::ZERO).await.unwrap();
    assert_eq!(declined.result::<u64>(MINUTE).await, Err(Error::NoResult));
    sleep(MINUTE * 2).await;
    let keys = Kv::new(&world.node).list(zmesh::kv::KeyRange::all()).await.unwrap().entries;
    assert!(keys.iter().all(|it| it.key.ends_with(b".cancelled")), "{:?}", keys.first());
}

#[tokio::test(start_paused = true)]
async fn half_done_pipeline_continues_in_a_standby_and_after_a_restore() {
    let mut source = QueueWorld::start(0).await;
    let mut standby = QueueWorld::at(&source.site.wall, 1).await;
    let mut restored = QueueWorld::at(&source.site.wall, 2).await;
    let mirror = ClusterMirror::new(&source.node, &standby.node);
    let mirror = tokio::spawn(async move { mirror.run().await });
    let (_node, worker) = pipeline_worker(&mut source, &Shared::default()).await;
    let mut joins = Vec::new();
    for document in 0..6 {
        let pages = source.queue("pages").enqueue_many((0..20).map(|number| (document, number)));
        let pages = if document % 3 == 0 { pages } else { pages.key(vec![tenant_of(document)]) };
        joins.push(pages.then(source.queue("joins").enqueue(&document)).await.unwrap().id());
    }
    source.queue("later").enqueue(&()).id("later").after(HOUR).await.unwrap();
    sleep(SECOND * 3).await;
    worker.drain().await.unwrap();
    sleep(SECOND * 5).await;
    let compared = zmesh_copies::mirror::compare(&source.node, &standby.node).await.unwrap();
    assert_eq!(compared.differing, [""; 0]);
    mirror.abort();
    sleep(SECOND * 10).await;
    mirror::promote_all(&standby.node).await.unwrap();
    let mut dump = Vec::new();
    let counts =
        Export::new(&source.node, "zmesh").write(&mut dump, &mut |_, _, _| {}).await.unwrap();
    assert!(String::from_utf8_lossy(&dump).contains(r#""key_concurrency":2"#));
    let mut import = Import::new(&restored.node);
    import.check(|| Reader::new(&dump[..])).await.unwrap();
    import.run(Reader::new(&dump[..]).unwrap(), counts, &mut |_, _, _| {}).await.unwrap();

    let progress = async |world: &QueueWorld, id: &str| {
        world.queue("joins").job(id).unwrap().batch().await.unwrap().progress().await.unwrap()
    };
    for copy in [&mut standby, &mut restored] {
        for id in &joins {
            assert_eq!(progress(copy, id).await, progress(&source, id).await);
        }
        assert!(copy.queue("later").enqueue(&()).id("later").await.unwrap().is_duplicate());
        let seen = Shared::default();
        let _worker = pipeline_worker(copy, &seen).await;
        for (document, id) in (0..).zip(&joins) {
            copy.queue("joins").job(id).unwrap().result::<()>(MINUTE).await.unwrap();
            let page = |number| match number {
                5 => (JobState::Dead, None),
                _ => (JobState::Done, Some(number * 10)),
            };
            assert_eq!(seen.lock().joins[&document], [(id.clone(), (0..20).map(page).collect())]);
        }
        sleep(SECOND).await;
        assert_eq!(copy.queue("pages.dead").topic().view().await.unwrap().next, 6);
        assert_eq!(seen.lock().running_max, KEY_CONCURRENCY);
    }
}

#[tokio::test(start_paused = true)]
async fn jobs_that_a_drained_worker_has_not_started_use_up_no_rate() {
    let world = QueueWorld::start(1).await;
    let queue = world.queue("hourly");
    let mut jobs = Vec::new();
    for tenant in 0..40 {
        jobs.push(queue.enqueue(&()).key(tenant.to_string()).await.unwrap());
    }
    let (started, mut starts) = tokio::sync::watch::channel(0);
    let handler = move |_job, (): ()| {
        started.send_modify(|count| *count += 1);
        async {
            sleep(ms(2)).await;
            Ok(())
        }
    };
    let work = queue.work(handler).key_rate(Rate::new(1, HOUR));
    let first = work.clone().start().await.unwrap();
    starts.wait_for(|count| *count == 5).await.unwrap();
    first.drain().await.unwrap();
    let _second = work.start().await.unwrap();
    for job in jobs {
        job.result::<()>(MINUTE).await.unwrap();
    }
}
