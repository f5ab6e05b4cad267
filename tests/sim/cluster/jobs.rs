//! Periodic jobs, time limits, failures and results, on three members in virtual time.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::sleep;
use zmesh::dump::{Export, Import, Reader};
use zmesh::jobs::{Error, JobState, Jobs, PeriodicStatus, Timing};
use zmesh::kv::{Kv, Operation};
use zmesh::log::groups::{Group, GroupOptions, Job, JobError, Start};
use zmesh::log::{Log, QueueOptions, Record, TopicOptions};
use zmesh::mirror::{self, ClusterMirror};
use zmesh::{ErrorCode, HandlerError, Node, Peer};
use zmesh_base::Wall;
use zmesh_commands::kv::command::schedules::{DUE_HEADER, MISSED_HEADER};
use zmesh_testkit::plan::ms;
use zmesh_testkit::scale;

use super::site::{MEMBERS, Site};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);

struct World {
    rng: fastrand::Rng,
    site: Site,
    node: Node,
    jobs: Jobs,
}

impl World {
    async fn start(seed: u64) -> Self {
        Self::at(&Wall::set_by_hand(Duration::from_secs(1_600_000_000)), seed).await
    }

    async fn at(wall: &Wall, seed: u64) -> Self {
        let mut rng = fastrand::Rng::with_seed(seed);
        let site = Site::start(wall, &mut rng);
        let node = site.client(&mut rng);
        sleep(SECOND * 3).await;
        let topic = Log::new(&node).with_timeout(MINUTE).topic("jobs");
        Self { jobs: Jobs::of(&Kv::new(&node).with_timeout(MINUTE), &topic), rng, site, node }
    }

    fn jobs_of(&self, topic: &str) -> Jobs {
        Jobs::of(&Kv::new(&self.node), &Log::new(&self.node).topic(topic))
    }

    async fn group(&self, tries_max: u32) -> Group {
        let group = self.jobs.topic().group("workers");
        group
            .create(Start::First, GroupOptions { tries_max, ..GroupOptions::default() })
            .await
            .unwrap();
        group
    }

    async fn status(&self) -> PeriodicStatus {
        self.jobs.periodic_jobs().await.unwrap().remove(0)
    }

    /// Checks that each second has one record, or is counted as missed by the next.
    async fn assert_each_second_counts(&self) -> PeriodicStatus {
        self.jobs.periodic("tick", Timing::cron("@yearly", "UTC"), &()).await.unwrap();
        sleep(SECOND * 10).await;
        let (_, headers) =
            self.jobs.topic().read_with_headers(0, Default::default()).await.unwrap();
        let numbers = |it: &zmesh::Headers| {
            [DUE_HEADER, MISSED_HEADER]
                .map(|name| it.get(name).map_or(0, |it| it.parse::<u64>().unwrap()))
        };
        let runs = Vec::from_iter(headers.iter().map(numbers));
        let status = self.status().await;
        assert!(
            runs.windows(2).all(|it| it[1][0] == it[0][0] + 1_000 * (1 + it[1][1])),
            "{runs:?}"
        );
        assert_eq!(
            (status.runs, status.missed),
            (runs.len() as u64, runs.iter().map(|it| it[1]).sum())
        );
        status
    }
}

#[tokio::test(start_paused = true)]
async fn each_due_time_runs_once_or_is_missed_while_leaders_are_killed() {
    for seed in 0..scale(2, 30) {
        let mut world = World::start(seed).await;
        let timing =
            if seed % 2 == 0 { Timing::every(SECOND) } else { Timing::cron("* * * * * *", "UTC") };
        for round in 0..6 {
            assert_eq!(world.jobs.periodic("tick", timing.clone(), &()).await, Ok(round == 0));
            sleep(ms(world.rng.u64(1_000..3_000))).await;
            let leader = world.site.members[0].1.store().ready(MINUTE).await.unwrap();
            let killed = |it: &usize| round == 3 || *world.site.members[*it].0.id() == leader;
            let killed = Vec::from_iter((0..MEMBERS).filter(killed));
            for member in &killed {
                world.site.kill(*member).await;
            }
            sleep(SECOND * 3).await;
            killed
                .into_iter()
                .for_each(|it| world.site.members[it] = world.site.member(it, &mut world.rng));
        }
        let status = world.assert_each_second_counts().await;
        assert!(status.runs > 15 && status.missed > 1, "seed {seed}: {status:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn schedule_and_failures_continue_in_a_promoted_standby_and_a_restored_dump() {
    let source = World::start(0).await;
    let standby = World::at(&source.site.wall, 1).await;
    let restored = World::at(&source.site.wall, 2).await;
    source.jobs.periodic("tick", Timing::every(SECOND), &()).await.unwrap();
    let mut consumer = source.group(1).await.consumer("ada").join().await.unwrap();
    consumer.next().await.unwrap().fail("no paper").await.unwrap();
    let slow = source.jobs_of("slow");
    let id = slow.enqueue(&()).await.unwrap().id();
    let mut consumer = slow.topic().group("workers").consumer("ada").join().await.unwrap();
    consumer.next().await.unwrap().bury_with("no ink").await.unwrap();
    slow.periodic("tick", Timing::every(SECOND), &()).skip_overlap(true).await.unwrap();
    let mirror = ClusterMirror::new(&source.node, &standby.node);
    let compare = async {
        sleep(SECOND * 5).await;
        zmesh_copies::mirror::compare(&source.node, &standby.node).await.unwrap()
    };
    tokio::select! {
        error = mirror.run() => panic!("{error}"),
        comparison = compare => assert_eq!(comparison.differing, [""; 0]),
    }
    let mut dump = Vec::new();
    let counts =
        Export::new(&source.node, "zmesh").write(&mut dump, &mut |_, _, _| {}).await.unwrap();
    sleep(SECOND * 5).await;
    mirror::promote_all(&standby.node).await.unwrap();
    Import::new(&restored.node)
        .run(Reader::new(&dump[..]).unwrap(), counts, &mut |_, _, _| {})
        .await
        .unwrap();
    sleep(SECOND * 3).await;
    for copy in [standby, restored] {
        assert!(copy.assert_each_second_counts().await.missed > 3);
        assert_eq!(copy.group(1).await.failures(0, 9).await.unwrap()[&0].error, "no paper");
        let slow = copy.jobs_of("slow");
        assert_eq!(slow.topic().end().await, Ok(2), "the unfinished run is the only one");
        let error = slow.job(&id).unwrap().result_bytes(MINUTE).await.unwrap_err();
        assert!(error.to_string().ends_with("no ink"), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn runs_do_not_pile_up_behind_a_full_queue() {
    let world = World::start(0).await;
    let topic = world.jobs.topic();
    topic.configure_queue(QueueOptions::JOBS).await.unwrap();
    topic.configure(TopicOptions { records: Some(2), ..TopicOptions::default() }).await.unwrap();
    world.jobs.periodic("tick", Timing::every(SECOND), &()).await.unwrap();
    sleep(SECOND * 30).await;
    topic.configure(TopicOptions::default()).await.unwrap();
    sleep(SECOND * 10).await;
    assert!(world.assert_each_second_counts().await.missed > 20);
}

#[tokio::test(start_paused = true)]
async fn run_is_skipped_while_the_last_one_is_unfinished() {
    let world = World::start(0).await;
    let slow = async |_, (): ()| {
        sleep(ms(2_500)).await;
        Ok(())
    };
    let _worker = world.jobs.work(slow).concurrency(9).start().await.unwrap();
    world.jobs.periodic("tick", Timing::every(SECOND), &()).skip_overlap(true).await.unwrap();
    sleep(ms(9_500)).await;
    let PeriodicStatus { runs, skipped, missed, .. } = world.status().await;
    assert_eq!((runs, skipped, missed), (3, 6, 0));
    assert_eq!(world.jobs.delete_periodic("tick").await, Ok(true));
    sleep(SECOND * 5).await;
    assert_eq!(world.jobs.topic().end().await, Ok(3));
}

async fn act(job: Job, action: String) -> Result<u32, JobError> {
    let tries = job.tries;
    match action.as_str() {
        "fail" => return Err("no paper".into()),
        "fail once" if tries == 1 => return Err("not yet".into()),
        "hang" => std::future::pending().await,
        "panic" => panic!("out of ink"),
        _ => {}
    }
    Ok(tries)
}

#[tokio::test(start_paused = true)]
async fn producer_gets_the_result_or_the_last_error() {
    let world = World::start(0).await;
    let group = world.group(2).await;
    let jobs = &world.jobs;
    let _worker = jobs.work(act).name("ada").time_limit(SECOND * 2).start().await.unwrap();
    let outcome = async |action: &str| {
        let id = jobs.enqueue(action).await.unwrap().id();
        jobs.job(&id).unwrap().result::<u32>(MINUTE).await.map_err(|error| {
            let Error::Failed(failure) = error else { panic!("{error}") };
            format!("{}: {}", failure.consumer, failure.error)
        })
    };
    assert_eq!([outcome("work").await, outcome("fail once").await], [Ok(1), Ok(2)]);
    assert_eq!(outcome("fail").await.unwrap_err(), "ada: no paper");
    assert_eq!(outcome("hang").await.unwrap_err(), "ada: the time limit of 2s was exceeded");
    assert_eq!(outcome("panic").await.unwrap_err(), "ada: the handler panicked: out of ink");
    let failure = group.dead_record(4).await.unwrap().unwrap().failure.unwrap();
    assert!(world.site.wall.unix_ms() - failure.time < 2_000);

    let brief = jobs.enqueue("work").keep_result(SECOND * 5).await.unwrap();
    sleep(SECOND).await;
    assert_eq!(brief.result(Duration::ZERO).await, Ok(1));
    sleep(SECOND * 5).await;
    assert_eq!(brief.result::<u32>(MINUTE).await, Err(Error::NoResult));
}

#[tokio::test(start_paused = true)]
async fn first_value_of_several_consumer_groups_is_the_result() {
    type Plan = [(u64, Result<Option<u8>, String>); 2];
    let world = World::start(0).await;
    world.group(1).await;
    let mut workers = Vec::new();
    for (number, group) in ["workers", "other"].into_iter().enumerate() {
        let follow = move |_, plan: Plan| async move {
            sleep(ms(plan[number].0)).await;
            Ok(plan[number].1.clone()?)
        };
        workers.push(world.jobs.work(follow).group(group).start().await.unwrap());
    }
    for delay in [0, 4_000] {
        for (one, other) in [Ok(None), Ok(Some(1)), Err(String::new())]
            .into_iter()
            .flat_map(|it| [(it.clone(), None), (it, Some(2))])
        {
            let is_first = delay == 0 && one == Ok(Some(1));
            let expected = if is_first || other.is_none() { one.clone().ok() } else { Some(other) };
            let plan: Plan = [(delay, one), (2_000, Ok(other))];
            let job = world.jobs.enqueue(&plan).await.unwrap();
            assert_eq!(job.result(MINUTE).await.ok(), expected, "{plan:?}");
            sleep(SECOND * 3).await;
            assert_eq!(job.result(Duration::ZERO).await.ok(), expected, "later: {plan:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn job_runs_once_although_its_result_is_refused() {
    let world = World::start(0).await;
    world.group(5).await;
    let large = async |job: Job, (): ()| Ok("x".repeat(if job.tries == 1 { 9 << 20 } else { 1 }));
    let _worker = world.jobs.work(large).start().await.unwrap();
    let job = world.jobs.enqueue(&()).await.unwrap();
    let error = job.result_bytes(MINUTE).await.unwrap_err();
    assert!(matches!(error, Error::Unstored(_)), "{error}");
    let status = job.status().await.unwrap();
    assert_eq!((status.state.name(), status.tries), ("done", 1));
}

#[tokio::test(start_paused = true)]
async fn job_takes_what_json_cannot_hold() {
    type Payload = (BTreeMap<(u8, u8), f64>, Option<u64>);
    let world = World::start(0).await;
    let _worker = world.jobs.work(async |_, it: Payload| Ok(it)).start().await.unwrap();
    let payload: Payload = ([((1, 2), f64::INFINITY)].into(), Some(u64::MAX));
    assert_eq!(world.jobs.enqueue(&payload).await.unwrap().result(MINUTE).await, Ok(payload));
}

#[tokio::test(start_paused = true)]
async fn postponed_job_keeps_its_attempts_and_shows_its_age() {
    let world = World::start(0).await;
    let group = world.group(1).await;
    let topic = world.jobs.topic();
    let mut consumer = group.consumer("ada").join().await.unwrap();
    let job = world.jobs.enqueue(&()).await.unwrap();
    let began = tokio::time::Instant::now();
    for _ in 0..3 {
        consumer.next().await.unwrap().postpone(SECOND * 2).await.unwrap();
    }
    let held = consumer.next().await.unwrap();
    assert_eq!((held.tries, began.elapsed().as_secs()), (1, 6));
    sleep(SECOND * 2).await;
    topic.append(Record::new("next")).await.unwrap();
    assert_eq!(job.result::<()>(ms(3_100)).await, Err(Error::Timeout(ms(3_100))));
    let ages = topic.group_ages().await.unwrap().remove(0);
    assert_eq!([ages.waiting, ages.running].map(|it| it.unwrap().as_secs()), [3, 5]);
    let error = job.result::<()>(MINUTE).await.unwrap_err();
    assert!(error.to_string().contains("within the ack timeout"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn late_worker_commits_nothing_after_a_move() {
    let world = World::start(0).await;
    let group = world.group(5).await;
    let kv = Kv::new(&world.node);
    group.topic().append_batch(vec![Record::new("job"); 3]).await.unwrap();
    let mut consumer = group.consumer("ada").join().await.unwrap();
    let commit =
        async |job| kv.txn().then(Operation::add("done", 1)).then_ack(&job).await.map(drop);
    commit(consumer.next().await.unwrap()).await.unwrap();
    let late = consumer.next().await.unwrap();
    group.move_to(Start::Offset(2)).await.unwrap();
    assert_eq!(commit(late).await.unwrap_err().code(), ErrorCode::StaleDelivery);
    commit(consumer.next().await.unwrap()).await.unwrap();
    assert_eq!(kv.get("done").await.unwrap().unwrap().value, "2");
}

#[tokio::test(start_paused = true)]
async fn trace_follows_a_call_through_its_job_to_the_next_call() {
    const TRACE: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    let World { node, jobs, site: _site, .. } = World::start(0).await;
    let trace = async |from: Peer, (): ()| {
        Ok::<_, HandlerError>(from.headers().get("traceparent").map(str::to_owned))
    };
    node.serve("trace", trace).unwrap();
    let caller = node.clone();
    let work = move |_, (): ()| {
        let caller = caller.clone();
        async move { Ok(caller.call::<_, String>("trace", &()).await?) }
    };
    let _worker = jobs.work(work).start().await.unwrap();
    let order = move |_: Peer, (): ()| {
        let job = jobs.enqueue(&());
        async move { Ok::<String, HandlerError>(job.await?.result(MINUTE).await?) }
    };
    node.serve("order", order).unwrap();
    assert_eq!(
        node.call::<_, String>("order", &()).header("traceparent", TRACE).await.unwrap(),
        TRACE
    );
}

#[tokio::test(start_paused = true)]
async fn job_with_the_headers_of_a_delayed_one_has_its_own_id() {
    let World { node, site: _site, .. } = World::start(0).await;
    let queue = Jobs::queue(&node, "mails");
    let delayed = queue.enqueue(&1).after(MINUTE).await.unwrap();
    let record = delayed.status().await.unwrap().record.unwrap();
    let copy = queue.enqueue_record(record).await.unwrap();

    let waiting = queue.list(JobState::Waiting, None, None).await.unwrap().jobs;
    assert_eq!(Vec::from_iter(waiting.into_iter().map(|job| job.id)), [copy.id(), delayed.id()]);
}
