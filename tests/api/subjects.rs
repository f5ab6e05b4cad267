//! Topics with a subject index, through the native client and in every kind of copy.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;
use zmesh::Headers;
use zmesh::dump::{Export, Import, ImportError, Reader};
use zmesh::log::groups::{Group, GroupOptions, GroupPolicy};
use zmesh::log::subjects::{
    AppendOutcome, AppendTerms, PurgeRange, SubjectFilter, SubjectOptions, SubjectRetention,
};
use zmesh::log::{QueueOptions, ReadLimits, Record, Refusal, Start, Stored, Topic, TopicOptions};
use zmesh::mirror::{self, ClusterMirror, Mirror, MirrorError, What};
use zmesh::testing::TestCluster;
use zmesh_client::internals::*;
use zmesh_client::log::request;
use zmesh_commands::log::subjects::{ID_HEADER, TTL_HEADER};
use zmesh_commands::log::table::ListFiltered;
use zmesh_testkit::waiting::{DEADLINE, until};

/// The topics that [`fill`] creates.
const TOPICS: [&str; 5] = ["emptied", "interest", "sealed", "unused", "work"];

async fn start() -> TestCluster {
    TestCluster::builder(1).log_groups(2).start().await.unwrap()
}

async fn indexed(
    cluster: &TestCluster,
    name: &str,
    set: impl FnOnce(&mut SubjectOptions),
) -> Topic {
    let topic = cluster.log().with_timeout(DEADLINE).topic(name);
    let mut options = SubjectOptions::default();
    options.id_window = Duration::from_secs(600);
    set(&mut options);
    topic.configure_subjects(options).await.unwrap();
    topic
}

async fn append(topic: &Topic, subjects: &str) -> u64 {
    let records = subjects.split_whitespace().map(|it| Record::with_key(it.to_owned(), "value"));
    topic.append_batch(records.collect()).await.unwrap().first
}

async fn append_if(topic: &Topic, header: (&str, &str), subject_end: Option<u64>) -> AppendOutcome {
    let record =
        Record::with_key("one", "value").with_headers(Headers::from_pairs([header]).unwrap());
    let mut terms = AppendTerms::default();
    terms.subject_end = subject_end;
    topic.append_each(vec![(record, terms)]).await.unwrap().remove(0)
}

async fn purge(topic: &Topic, pattern: &str) -> u64 {
    topic.purge(SubjectFilter::new([pattern]), PurgeRange::Keep(0)).await.unwrap()
}

async fn filtered(topic: &Topic, name: &str, pattern: &str, is_ordered: bool) -> Group {
    let group = topic.group(name);
    let filter = SubjectFilter::new([pattern]);
    let policy = GroupPolicy::default().ordered_by_key(is_ordered);
    group.create_filtered(filter, Start::First, GroupOptions::default(), policy).await.unwrap();
    group
}

async fn records(topic: &Topic) -> Vec<(Stored, Headers)> {
    let first = topic.view().await.unwrap().first;
    let mut all = Vec::<(Stored, _)>::new();
    loop {
        let from = all.last().map_or(first, |last| last.0.offset + 1);
        let (page, headers) = topic.read_with_headers(from, ReadLimits::default()).await.unwrap();
        if page.records.is_empty() {
            return all;
        }
        all.extend(page.records.into_iter().zip(headers));
    }
}

async fn offsets(topic: &Topic) -> Vec<u64> {
    records(topic).await.iter().map(|it| it.0.offset).collect()
}

/// Acknowledges the next records, and returns their offsets.
async fn consume(group: &Group, count: usize) -> Vec<u64> {
    let mut consumer = group.consumer("ada").prefetch(1).join().await.unwrap();
    let mut all = Vec::new();
    for _ in 0..count {
        let delivery = timeout(DEADLINE, consumer.next()).await.unwrap().unwrap();
        all.push(delivery.offset);
        delivery.ack().await.unwrap();
    }
    consumer.leave().await.unwrap();
    all
}

/// Creates topics with each retention, and with gaps at the start, in the middle and at the end.
async fn fill(cluster: &TestCluster) {
    let emptied =
        indexed(cluster, "emptied", |it| (it.records, it.age) = (Some(9), Some(DEADLINE))).await;
    append(&emptied, "a a a").await;
    purge(&emptied, ">").await;
    indexed(cluster, "unused", |it| it.captures = vec!["unused.>".into()]).await;

    let sealed = indexed(cluster, "sealed", |_| {}).await;
    append(&sealed, &"x a x".repeat(1_100)).await;
    purge(&sealed, "x").await;
    indexed(cluster, "sealed", |it| (it.is_sealed, it.note) = (true, "note".into())).await;

    let interest =
        indexed(cluster, "interest", |it| it.retention = SubjectRetention::Interest).await;
    let all = filtered(&interest, "all", "*", false).await;
    filtered(&interest, "some", "b", true).await;
    append(&interest, "a b a b a no.group").await;
    assert_eq!(consume(&all, 3).await, [0, 1, 2]);
    interest.cursor("reader").store(4).await.unwrap();

    let work = indexed(cluster, "work", |it| it.retention = SubjectRetention::WorkQueue).await;
    append_if(&work, (ID_HEADER, "first"), None).await;
    append(&work, "a.1 b a.2 a.1 b").await;
    assert_eq!(consume(&filtered(&work, "a", "a.*", true).await, 1).await, [1]);
    assert_eq!(consume(&filtered(&work, "b", "b", false).await, 2).await, [2, 5]);
}

/// What every copy must preserve.
async fn content(cluster: &TestCluster) -> Vec<String> {
    let mut all = Vec::new();
    for name in TOPICS {
        let topic = cluster.log().with_timeout(DEADLINE).topic(name);
        let it = topic.subject_status().await.unwrap();
        let counts = (it.first, it.next, it.records, it.bytes, it.subjects, it.groups);
        all.push(format!("{name} {counts:?} {:?} {:?}", topic.cursors("", 9).await, it.options));
        all.push(format!("{name} {:?}", topic.view().await.unwrap().options));
        all.extend(records(&topic).await.iter().map(|it| format!("{name} {it:?}")));
        let from = bytes::Bytes::new().try_into().unwrap();
        let query = ListFiltered { topic: topic.name_bytes().try_into().unwrap(), from, limit: 9 };
        for it in request::query(&topic.client().await.unwrap(), query).await.unwrap() {
            all.push(format!(
                "{name} {} {} {:?}",
                it.name,
                it.waiting + it.unfinished,
                it.definition
            ));
        }
    }
    all
}

/// Checks that a cluster has the content of [`fill`], and continues where that ended.
async fn assert_continues(cluster: &TestCluster, expected: &[String]) {
    let found = content(cluster).await;
    found.iter().zip(expected).for_each(|(found, expected)| assert_eq!(found, expected));
    assert_eq!(found.len(), expected.len());
    let [emptied, interest, _, _, work] = TOPICS.map(|name| cluster.log().topic(name));
    assert_eq!(append(&emptied, "a").await, 3);
    assert_eq!(consume(&interest.group("some"), 2).await, [1, 3]);
    assert_eq!(offsets(&interest).await, [3, 4]);
    assert_eq!(append_if(&work, (ID_HEADER, "first"), None).await, AppendOutcome::Duplicate(0));
    assert_eq!(append(&work, "b").await, 6);
    assert_eq!(consume(&work.group("a"), 2).await, [3, 4]);
    assert_eq!(consume(&work.group("b"), 1).await, [6]);
    assert_eq!(offsets(&work).await, [0]);
}

async fn dump(cluster: &TestCluster) -> Vec<u8> {
    let mut text = Vec::new();
    let export = Export::new(cluster.client(), "zmesh");
    let report = export.write_with_report(&mut text, &mut |_, _, _| {}).await.unwrap();
    assert_eq!(report.removed_records, 0);
    text
}

/// Merges a dump, whose input ends after `bytes`. Returns the number of records that it left out.
async fn merge(cluster: &TestCluster, text: &[u8], bytes: usize) -> Result<u64, ImportError> {
    let counts = Reader::new(text)?.check(&mut |_| {})?;
    let mut import = Import::new(cluster.client()).merge();
    import.check(|| Reader::new(text)).await?;
    import.run(Reader::new(&text[..bytes])?, counts, &mut |_, _, _| {}).await?;
    assert_eq!(import.written(), counts);
    Ok(import.removed_records())
}

#[tokio::test]
async fn records_are_found_and_removed_by_subject() {
    let cluster = start().await;
    let topic = indexed(&cluster, "t", |it| it.subject_records = Some(2)).await;
    append(&topic, "a.1 a.1 a.2 a.1 b").await;
    let counts = topic.subject_counts(SubjectFilter::new(["a.*"])).await.unwrap();
    assert_eq!(counts, [("a.1".into(), 2), ("a.2".into(), 1)]);
    assert_eq!(topic.last_of("a.>").await.unwrap().unwrap().0.offset, 3);
    assert_eq!((purge(&topic, "b").await, offsets(&topic).await), (1, vec![1, 2, 3]));

    let mut tail = topic.tail(Start::Offset(4));
    assert_eq!(append_if(&topic, (ID_HEADER, "x"), Some(0)).await, AppendOutcome::Stored(5));
    assert_eq!(tail.next().await.unwrap().offset, 5);
    assert_eq!(append_if(&topic, (ID_HEADER, "x"), None).await, AppendOutcome::Duplicate(5));
    assert_eq!(
        append_if(&topic, (ID_HEADER, "y"), Some(0)).await,
        AppendOutcome::WrongSubjectEnd(6)
    );
    assert_eq!(append_if(&topic, (TTL_HEADER, "20"), Some(6)).await, AppendOutcome::Stored(6));
    until("the expiry", async || (offsets(&topic).await == [1, 2, 3, 5]).then_some(())).await;
}

#[tokio::test]
async fn ordered_workers_get_what_transactions_append_to_their_subjects() {
    let cluster = start().await;
    let topic = indexed(&cluster, "t", |it| it.retention = SubjectRetention::WorkQueue).await;
    let group = filtered(&topic, "g", "a.*", true).await;
    let (done, mut jobs) = mpsc::unbounded_channel();
    let worker = group.worker("w").concurrency(4).start(move |job| {
        done.send(job.offset).unwrap();
        async { Ok(()) }
    });
    let worker = worker.await.unwrap();
    let kv = cluster.kv();
    for subject in ["a.0", "a.1", "other"].repeat(10) {
        kv.txn().then_append(&topic, Record::with_key(subject, "value")).await.unwrap();
    }
    let mut next = [0, 1];
    for _ in 0..20 {
        let offset = timeout(DEADLINE, jobs.recv()).await.unwrap().unwrap();
        *next.iter_mut().find(|it| **it == offset).expect("the next job of a subject") += 3;
    }
    worker.drain().await.unwrap();
    let left = Vec::from_iter((2..30).step_by(3));
    until("the other jobs", async || (offsets(&topic).await == left).then_some(())).await;
}

/// Waits until the outbox reports this as the reason why it cannot deliver.
async fn blocked_by(cluster: &TestCluster, refusal: Refusal) {
    until("the reason", async || {
        let backlog = cluster.kv().outbox().await.unwrap().pop()?;
        backlog.blocked.filter(|reason| reason.contains(&refusal.to_string()))
    })
    .await;
}

#[tokio::test]
async fn merged_appends_fill_a_topic_exactly_and_the_outbox_waits_for_room() {
    let cluster = start().await;
    let topic =
        indexed(&cluster, "t", |it| (it.records, it.rejects_when_full) = (Some(3), true)).await;
    let mut appends = JoinSet::new();
    let kv = cluster.kv();
    for topic in vec![topic.clone(); 9] {
        appends.spawn(async move { topic.append(Record::new("direct")).await });
    }
    assert_eq!(appends.join_all().await.iter().flatten().count(), 3);
    for _ in 0..5 {
        kv.txn().then_append(&topic, Record::new("relayed")).await.unwrap();
    }
    blocked_by(&cluster, Refusal::TopicFull).await;
    purge(&topic, ">").await;
    until("three", async || (offsets(&topic).await == [3, 4, 5]).then_some(())).await;
    indexed(&cluster, "t", |it| it.is_sealed = true).await;
    blocked_by(&cluster, Refusal::Sealed).await;
    indexed(&cluster, "t", |_| {}).await;
    until("the rest", async || (offsets(&topic).await == [3, 4, 5, 6, 7]).then_some(())).await;
}

#[tokio::test]
async fn definition_adopts_early_records_unless_the_topic_has_a_reader() {
    let cluster = start().await;
    let [early, read] = ["early", "read"].map(|name| cluster.log().topic(name));
    append(&early, "a b a").await;
    indexed(&cluster, "early", |it| it.captures = vec!["a".into()]).await;
    assert_eq!(consume(&filtered(&early, "g", "a", false).await, 2).await, [0, 2]);
    append(&read, "a").await;
    read.cursor("reader").store(0).await.unwrap();
    let refused = read.configure_subjects(SubjectOptions::default()).await;
    assert_eq!(refused, Err(Refusal::NoSubjects.into()));
}

#[tokio::test]
async fn empty_queue_gets_no_index() {
    let cluster = start().await;
    let jobs = cluster.log().topic("jobs");
    jobs.create(TopicOptions::default()).await.unwrap();
    jobs.configure_queue(QueueOptions::JOBS).await.unwrap();
    let refused = jobs.configure_subjects(SubjectOptions::default()).await;
    assert_eq!(refused, Err(Refusal::NoSubjects.into()));
}

/// A record can be removed between its assignment and its read, with nothing after it.
#[tokio::test]
async fn consumer_outlives_the_removal_of_its_records() {
    let cluster = start().await;
    let topic = indexed(&cluster, "t", |_| {}).await;
    append(&topic, "keeps.the.start").await;
    let mut consumer =
        filtered(&topic, "g", "*", false).await.consumer("ada").join().await.unwrap();
    let producing = async {
        for _ in 0..100 {
            append(&topic, "gone").await;
            purge(&topic, "gone").await;
        }
        append(&topic, "last").await;
    };
    let consuming = async { while consumer.next().await.unwrap().offset < 101 {} };
    timeout(DEADLINE, async { tokio::join!(producing, consuming) }).await.unwrap();
}

#[tokio::test]
async fn index_survives_a_restart() {
    let mut cluster = start().await;
    fill(&cluster).await;
    let expected = content(&cluster).await;
    cluster.kill(0);
    cluster.restart(0).await.unwrap();
    assert_continues(&cluster, &expected).await;
}

#[tokio::test]
async fn restore_keeps_offsets_times_and_groups_even_if_interrupted() {
    let source = start().await;
    fill(&source).await;
    let expected = content(&source).await;
    let text = dump(&source).await;
    for interruptions in [vec![], vec![text.len() * 3 / 4, text.len() - 800, text.len() - 10]] {
        let target = start().await;
        for bytes in interruptions {
            let error = merge(&target, &text, bytes).await.unwrap_err();
            assert!(matches!(error, ImportError::Dump(_)), "{error}");
        }
        assert_eq!(merge(&target, &text, text.len()).await.unwrap(), 0);
        assert_continues(&target, &expected).await;
        // Another merge revives none of the records that were finished since.
        let continued = content(&target).await;
        assert_eq!(merge(&target, &text, text.len()).await.unwrap(), 3);
        assert!(content(&target).await == continued);
    }
}

#[tokio::test]
async fn conflicting_restore_writes_nothing() {
    let (source, target) = tokio::join!(start(), start());
    fill(&source).await;
    let text = dump(&source).await;
    append(&target.log().topic("work"), "plain").await;
    let error = merge(&target, &text, text.len()).await.unwrap_err();
    assert!(matches!(error, ImportError::IndexDiffers { .. }), "{error}");
    indexed(&target, "rival", |it| it.captures = vec!["unused.a".into()]).await;
    let error = merge(&target, &text, text.len()).await.unwrap_err();
    assert!(matches!(&error, ImportError::IndexDiffers { topic, .. } if topic == "unused"));
    assert_eq!(target.log().topics("", "", 9).await.unwrap().len(), 2);
}

#[tokio::test]
async fn merge_whose_index_does_not_suit_the_present_topic_writes_nothing() {
    let (source, stored, scheduled) = tokio::join!(start(), start(), start());
    let (queue, compacted) = tokio::join!(start(), start());
    queue.log().topic("later").configure_queue(QueueOptions::JOBS).await.unwrap();
    let options = TopicOptions { compaction: Some(Default::default()), ..Default::default() };
    compacted.log().topic("later").create(options).await.unwrap();
    append(&source.log().topic("earlier"), "plain").await;
    append(&indexed(&source, "later", |it| it.records = Some(2)).await, "a b").await;
    append(&indexed(&stored, "later", |it| it.default_subject = "other".into()).await, "a").await;
    let topic = scheduled.log().topic("later");
    topic.append(Record::new("job")).deliver_after(Duration::from_secs(3_600)).await.unwrap();
    let text = dump(&source).await;
    for target in [stored, scheduled, queue, compacted] {
        let error = merge(&target, &text, text.len()).await.unwrap_err();
        assert!(matches!(error, ImportError::IndexDiffers { .. }), "{error}");
        assert_eq!(target.log().topics("", "", 9).await.unwrap().len(), 1);
    }
}

/// Checks that a merge is refused for this reason, and leaves the dump of the cluster as it is.
async fn assert_refused(cluster: &TestCluster, text: &[u8], reason: &str) {
    let lines = async || {
        let text = String::from_utf8(dump(cluster).await).unwrap();
        let lines = Vec::from_iter(text.lines().map(str::to_owned));
        // The first and the last line depend on the time.
        lines[1..lines.len() - 1].to_vec()
    };
    let before = lines().await;
    let error = merge(cluster, text, text.len()).await.unwrap_err();
    assert!(error.to_string().contains(reason), "{error}");
    assert_eq!(lines().await, before);
}

async fn work_queue(cluster: &TestCluster) -> Topic {
    let options = (SubjectRetention::WorkQueue, Some(2));
    indexed(cluster, "t", |it| (it.retention, it.groups) = options).await
}

/// The dump of a work queue whose consumer group has finished three of four jobs.
async fn dump_of_work_queue() -> Vec<u8> {
    let source = start().await;
    let topic = work_queue(&source).await;
    append(&topic, "a a a a").await;
    consume(&filtered(&topic, "dumped", "a", false).await, 3).await;
    dump(&source).await
}

#[tokio::test]
async fn merge_waits_until_a_recreated_queue_has_finished_its_own_jobs() {
    let text = dump_of_work_queue().await;
    let target = start().await;
    let topic = work_queue(&target).await;
    append(&topic, "a a").await;
    assert_refused(&target, &text, "created separately").await;
    let group = filtered(&topic, "dumped", "a", false).await;
    assert_eq!(consume(&group, 2).await, [0, 1]);
    merge(&target, &text, text.len()).await.unwrap();
    assert_eq!(consume(&group, 1).await, [3]);
}

#[tokio::test]
async fn merge_spares_a_queue_that_is_recreated_after_its_check() {
    let text = dump_of_work_queue().await;
    let target = start().await;
    let open = || Reader::new(&text[..]);
    let counts = open().unwrap().check(&mut |_| {}).unwrap();
    let mut import = Import::new(target.client()).merge();
    import.check(open).await.unwrap();
    let topic = work_queue(&target).await;
    append(&topic, "a a").await;
    let error = import.run(open().unwrap(), counts, &mut |_, _, _| {}).await.unwrap_err();
    assert!(error.to_string().contains("created separately"), "{error}");
    assert_eq!(consume(&filtered(&topic, "dumped", "a", false).await, 2).await, [0, 1]);
}

#[tokio::test]
async fn indexed_topic_is_restored_with_several_batches_of_scheduled_records() {
    let (source, target) = tokio::join!(start(), start());
    let topic = indexed(&source, "t", |_| {}).await;
    append(&topic, "a").await;
    for _ in 0..3 {
        let record = Record::with_key("a", vec![b'x'; 40 << 10]);
        topic.append(record).deliver_after(Duration::from_secs(3_600)).await.unwrap();
    }
    let text = dump(&source).await;
    merge(&target, &text, text.len()).await.unwrap();
    assert_eq!(target.log().topic("t").scheduled_count().await.unwrap(), 3);
}

/// Lets a future wake so many times, and returns whether it has ended.
async fn advance(mut future: Pin<&mut impl Future>, mut steps: usize) -> bool {
    poll_fn(|context| match future.as_mut().poll(context) {
        Poll::Ready(_) => Poll::Ready(true),
        Poll::Pending if steps == 0 => Poll::Ready(false),
        Poll::Pending => {
            steps -= 1;
            Poll::Pending
        }
    })
    .await
}

#[tokio::test]
async fn merge_delivers_a_job_that_arrives_at_any_of_its_steps() {
    let text = dump_of_work_queue().await;
    let target = start().await;
    for is_interrupted in [false, true] {
        let mut outcomes = BTreeSet::new();
        for step in 0.. {
            let topic = work_queue(&target).await;
            let group = filtered(&topic, "dumped", "a", false).await;
            let mut merged = Box::pin(merge(&target, &text, text.len()));
            if advance(merged.as_mut(), step).await {
                topic.delete().await.unwrap();
                break;
            }
            if is_interrupted {
                merged = Box::pin(merge(&target, &text, text.len()));
            }
            let job = topic.append_batch(vec![Record::with_key("a", "new")]).await.ok();
            let restored = match merged.await {
                Err(ImportError::IndexDiffers { .. }) => None,
                merged => Some(3 + merged.unwrap()),
            };
            outcomes.insert((restored.is_some(), job.is_some()));
            let expected = Vec::from_iter(restored.into_iter().chain(job.map(|it| it.first)));
            assert_eq!(consume(&group, expected.len()).await, expected, "at step {step}");
            topic.delete().await.unwrap();
        }
        assert_eq!(Vec::from_iter(outcomes), [(false, true), (true, false), (true, true)]);
    }
}

#[tokio::test]
async fn merge_spares_a_consumer_group_that_is_created_after_its_check() {
    let text = dump_of_work_queue().await;
    let target = start().await;
    let open = || Reader::new(&text[..]);
    let counts = open().unwrap().check(&mut |_| {}).unwrap();
    let mut import = Import::new(target.client()).merge();
    import.check(open).await.unwrap();
    filtered(&work_queue(&target).await, "other", "a", false).await;
    let error = import.run(open().unwrap(), counts, &mut |_, _, _| {}).await.unwrap_err();
    assert!(error.to_string().contains("the same jobs"), "{error}");
}

/// Without the dump's consumer group, that retention would remove its job.
#[tokio::test]
async fn merge_keeps_its_job_from_an_application_that_starts_at_any_of_its_steps() {
    let source = start().await;
    let target = start().await;
    let topic = indexed(&source, "t", |it| it.retention = SubjectRetention::Interest).await;
    filtered(&topic, "dumped", "a", false).await;
    append(&topic, "a").await;
    let text = dump(&source).await;
    let options = topic.subject_status().await.unwrap().options;
    let mut refusals = 0;
    for step in 0.. {
        let topic = target.log().with_timeout(DEADLINE).topic("t");
        let mut merged = Box::pin(merge(&target, &text, text.len()));
        if advance(merged.as_mut(), step).await {
            break;
        }
        add_other_group(&topic, "b").await;
        let configured = topic.configure_subjects(options.clone()).await;
        refusals += u32::from(configured == Err(Refusal::Restoring.into()));
        merged.await.unwrap();
        assert_eq!(offsets(&topic).await, [0], "at step {step}");
        let status = topic.subject_status().await.unwrap();
        assert_eq!((&status.options, status.is_restoring), (&options, false), "at step {step}");
        topic.delete().await.unwrap();
    }
    assert!(refusals > 0);
}

#[tokio::test]
async fn interrupted_restore_keeps_the_ids_of_its_scheduled_records_free() {
    let delay = Duration::from_secs(3_600);
    for has_index in [false, true] {
        let source = start().await;
        let target = start().await;
        if has_index {
            work_queue(&source).await;
        }
        for _ in 0..8 {
            source
                .log()
                .topic("t")
                .append(Record::new(vec![b'x'; 40_000]))
                .deliver_after(delay)
                .await
                .unwrap();
        }
        let text = dump(&source).await;
        let topic = target.log().topic("t");
        merge(&target, &text, text.len() / 2).await.unwrap_err();
        assert_eq!(
            topic.append(Record::new("new")).deliver_after(delay).await.err(),
            Some(Refusal::Restoring.into())
        );
        assert_eq!(merge(&target, &text, text.len()).await.unwrap(), 0);
        topic.append(Record::new("new")).deliver_after(delay).await.unwrap();
        assert_eq!(topic.scheduled_count().await.unwrap(), 9);
    }
}

#[tokio::test]
async fn merge_skips_no_scheduled_record_for_one_that_arrives_at_any_of_its_steps() {
    let (source, target) = tokio::join!(start(), start());
    let schedule = async |topic: &Topic| {
        topic.append(Record::new("job")).deliver_after(Duration::from_secs(3_600)).await
    };
    let dumped = schedule(&source.log().topic("t")).await.unwrap().id;
    append(&source.log().topic("earlier"), "plain").await;
    let text = dump(&source).await;
    let topic = target.log().topic("t");
    let own = schedule(&topic).await.unwrap().id;
    topic.cancel_scheduled(own).await.unwrap();
    assert_refused(&target, &text, "scheduled records of its own").await;

    let mut outcomes = BTreeSet::new();
    for step in 0.. {
        topic.delete().await.unwrap();
        let mut merged = Box::pin(merge(&target, &text, text.len()));
        if advance(merged.as_mut(), step).await {
            break;
        }
        let own = schedule(&topic).await.ok().map(|it| it.id);
        let restored = match merged.await {
            Err(ImportError::ScheduleDiffers { .. }) => None,
            Err(ImportError::Log(error)) if error == Refusal::TopicExists.into() => None,
            merged => Some(dumped + merged.unwrap()),
        };
        outcomes.insert((restored.is_some(), own.is_some()));
        let pending = Vec::from_iter(topic.scheduled(0, 9).await.unwrap().iter().map(|it| it.id));
        assert_eq!(pending, Vec::from_iter(restored.into_iter().chain(own)), "at step {step}");
    }
    assert!(outcomes.is_superset(&[(false, true), (true, false)].into()), "{outcomes:?}");
    schedule(&topic).await.unwrap();
    assert_eq!(merge(&target, &text, text.len()).await.unwrap(), 0, "a repeated merge");
}

#[tokio::test]
async fn index_is_read_only_until_its_restore_is_complete() {
    let text = dump_of_work_queue().await;
    let target = start().await;
    let topic = target.log().topic("t");
    let refusal = Some(Refusal::Restoring.into());
    merge(&target, &text, text.len() - 5).await.unwrap_err();
    assert_eq!(topic.append(Record::new("new")).await.err(), refusal);
    assert_eq!(topic.purge(SubjectFilter::default(), PurgeRange::Keep(0)).await.err(), refusal);
    merge(&target, &text, text.len()).await.unwrap();
    assert_eq!((append(&topic, "a").await, offsets(&topic).await), (4, vec![3, 4]));
}

#[tokio::test]
async fn consumer_group_without_a_filter_obeys_the_index() {
    let cluster = start().await;
    let limited = indexed(&cluster, "limited", |it| it.groups = Some(1)).await;
    for (topic, refusal) in [
        (work_queue(&cluster).await, Refusal::SubjectsOverlap),
        (limited, Refusal::GroupsFull { limit: 1 }),
    ] {
        filtered(&topic, "first", "a", false).await;
        let error = topic.group("all").create(Start::First, GroupOptions::default()).await;
        assert_eq!(error.unwrap_err().code(), refusal.code());
    }
}

/// Returns whether the consumer group was created.
async fn add_other_group(topic: &Topic, pattern: &str) -> bool {
    let filter = SubjectFilter::new([pattern]);
    let (options, policy) = Default::default();
    topic.group("other").create_filtered(filter, Start::First, options, policy).await.is_ok()
}

#[tokio::test]
async fn work_queue_gets_no_second_consumer_group_at_any_step_of_a_merge() {
    let text = dump_of_work_queue().await;
    let target = start().await;
    for step in 0.. {
        let topic = work_queue(&target).await;
        let mut merged = Box::pin(merge(&target, &text, text.len()));
        if advance(merged.as_mut(), step).await {
            break;
        }
        let is_added = add_other_group(&topic, "a").await;
        assert_eq!(merged.await.is_ok(), !is_added, "at step {step}");
        let status = topic.subject_status().await.unwrap();
        assert_eq!((status.groups, status.is_restoring), (1, false), "at step {step}");
        topic.delete().await.unwrap();
    }
}

#[tokio::test]
async fn merge_keeps_a_seal() {
    let text = dump_of_work_queue().await;
    let target = start().await;
    indexed(&target, "t", |it| it.is_sealed = true).await;
    assert_refused(&target, &text, "sealed").await;
}

#[tokio::test]
async fn merge_adds_only_consumer_groups_that_suit_the_present_ones() {
    let text = dump_of_work_queue().await;
    let target = start().await;
    let topic = work_queue(&target).await;
    for (patterns, reason) in [(&["*"][..], "the same jobs"), (&["b", "c"], "the limit")] {
        let mut groups = Vec::new();
        for pattern in patterns {
            groups.push(filtered(&topic, &format!("g{}", groups.len()), pattern, false).await);
        }
        assert_refused(&target, &text, reason).await;
        groups[0].delete().await.unwrap();
    }
    merge(&target, &text, text.len()).await.unwrap();
    assert_eq!(consume(&topic.group("dumped"), 1).await, [3]);
}

#[tokio::test]
async fn erased_last_id_leaves_the_state_and_still_serves_as_a_condition() {
    let cluster = start().await;
    let topic = indexed(&cluster, "t", |_| {}).await;
    append_if(&topic, (ID_HEADER, "private"), None).await;
    topic.purge(SubjectFilter::default(), PurgeRange::Erase(0)).await.unwrap();
    assert!(!String::from_utf8(dump(&cluster).await).unwrap().contains("private"));
    let after = |id: &'static str| {
        let mut terms = AppendTerms::default();
        terms.last_id = Some(id.into());
        (Record::new("next").with_headers(Headers::default()), terms)
    };
    let outcomes = topic.append_each(vec![after("other"), after("private")]).await.unwrap();
    assert!(matches!(outcomes[..], [AppendOutcome::WrongLastId(_), AppendOutcome::Stored(1)]));
}

#[tokio::test]
async fn only_a_standby_of_the_whole_cluster_copies_an_index() {
    let (source, target) = tokio::join!(start(), start());
    let from = source.client();
    let to = target.client();
    let early = indexed(&source, "early", |_| {}).await;
    append(&early, "a b a b").await;
    let error = Mirror::new(from, to, What::Topic("early".to_owned())).run().await;
    assert!(matches!(error, MirrorError::Indexed(_)), "{error}");
    assert!(target.log().topics("", "", 9).await.unwrap().is_empty());

    let standby = ClusterMirror::new(from, to);
    let mut running = JoinSet::new();
    running.spawn(async move { standby.run().await });
    let copy = target.log().topic("early");
    let has = async |records| copy.subject_status().await.ok().filter(|it| it.records == records);
    until("the copy", async || has(4).await).await;
    fill(&source).await;
    purge(&early, "b").await;
    until("the removal", async || has(2).await).await;
    let comparison = zmesh_copies::mirror::compare(from, to).await.unwrap();
    assert!(comparison.differing.is_empty(), "{comparison:?}");
    mirror::promote_all(to).await.unwrap();
    assert_eq!(offsets(&copy).await, [0, 2]);
    assert_continues(&target, &content(&source).await).await;
}
