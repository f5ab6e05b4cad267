//! A restored dump equals its source, whatever commands that has applied.
//!
//! A restore assigns new revisions and ids, so the digests of a standby do not apply. The parts
//! are read through the client API instead, which shows what the dump has lost. A second dump shows
//! what the restore has lost.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use bytes::Bytes;
use zmesh::jobs::Jobs;
use zmesh::log::Topic;
use zmesh_client::internals::*;
use zmesh_client::log::request;
use zmesh_commands::log::table::ListJobNotes;

use super::*;

const SIMULATION: Simulation<usize> = Simulation { module: "cluster::standby::restores", run };

/// A standby copies any state, but a dump interprets it. Forged, these give a collection a length that
/// its elements do not have, a topic records of a future revision, a dead letter a cancellation, and
/// a restore's own cursor.
static OMITTED: LazyLock<Vec<&str>> = LazyLock::new(|| {
    [UPKEEP, &["shape", "RelayedAppend", "RestoreJobNotes", "_restoring"]].concat()
});

pub(super) type Parts = BTreeMap<String, String>;

async fn topics(node: &Node) -> Result<Vec<Topic>, Failure> {
    let log = Log::new(node).with_timeout(TIMEOUT);
    let names = log.topics("", "", 100).await?.into_iter().map(|(name, _)| name);
    Ok(names
        .filter(|it| !it.starts_with(zmesh_protocol::access::AUDIT_TOPIC))
        .map(|it| log.topic(it))
        .collect())
}

/// Ends what changes a cluster by itself within the time of a restore.
async fn settle(node: &Node) -> Result<(), Failure> {
    let kv = Kv::new(node);
    let log = Log::new(node);
    kv.limits(Limits::default()).await?;
    kv.set_eviction(Eviction::default()).await?;
    for job in Jobs::all_periodic_jobs(&kv).await? {
        let yearly = zmesh::jobs::Timing::cron("@yearly", "UTC");
        let record = Record::with_key("k", "");
        drop(Jobs::of(&kv, &log.topic(job.topic)).periodic_record(&job.name, yearly, record).await);
    }
    for topic in topics(node).await? {
        if let Ok(mut index) = topic.subject_status().await {
            index.options.is_sealed = false;
            topic.configure_subjects(index.options).await?;
        }
        topic.configure(TopicOptions { records: Some(1 << 20), ..TopicOptions::default() }).await?;
    }
    sleep(TIMEOUT).await;
    Ok(())
}

pub(super) async fn parts(node: &Node) -> Result<Parts, Failure> {
    let kv = Kv::new(node);
    let mut parts = Parts::new();
    let mut pages = kv.list(KeyRange::all()).pages();
    while let Some((page, attributes)) = pages.next_with_attributes().await? {
        for (key, of) in page.entries.iter().zip(attributes).filter(|it| it.0.lease.is_none()) {
            let content = format!("{:?}", (&key.value, of.kind, of.expires_at));
            parts.insert(format!("key {:?}", key.key), content);
        }
    }
    parts.insert("feeds".to_owned(), format!("{:?}", kv.feeds().await?));
    parts.insert("follow-ups".to_owned(), format!("{:?}", kv.scheduled_counts().await?));
    parts.insert("periodic jobs".to_owned(), format!("{:?}", Jobs::all_periodic_jobs(&kv).await?));
    for topic in topics(node).await? {
        let of_topic = topic_parts(&topic).await?.into_iter();
        parts.extend(of_topic.map(|(part, it)| (format!("topic {}: {part}", topic.name()), it)));
    }
    Ok(parts)
}

async fn topic_parts(topic: &Topic) -> Result<Parts, Failure> {
    let view = topic.view().await?;
    let mut parts = Parts::new();
    let mut from = view.first;
    let mut offsets = Vec::new();
    let mut add =
        |part: &str, it: &dyn std::fmt::Debug| parts.insert(part.to_owned(), format!("{it:?}"));
    loop {
        let (page, headers) = topic.read_with_headers(from, Default::default()).await?;
        if page.records.is_empty() {
            break;
        }
        for (stored, headers) in page.records.iter().zip(headers) {
            add(&format!("record {}", stored.offset), &(&stored.record, stored.timestamp, headers));
            offsets.push(stored.offset);
            from = stored.offset + 1;
        }
    }
    add("next offset", &view.next);
    add("options", &(view.options, topic.queue_status().await?.options));
    add("scheduled records", &topic.scheduled_with_records(0, 1_000).await?);
    for (name, offset) in topic.cursors("", 100).await? {
        add(&format!("cursor {name}"), &offset);
    }
    // A consumer group passes a cancelled job when it is restored, or else at its next fetch.
    let list = ListJobNotes {
        topic: Bytes::from(topic.name().to_owned()).try_into()?,
        group: Bytes::new().try_into()?,
        from: Default::default(),
    };
    let cancelled = request::query(&*topic.client().await?, list).await?.notes;
    offsets.retain(|offset| !cancelled.iter().any(|it| !it.is_scheduled && it.offset == *offset));
    for status in topic.groups().await? {
        let group = topic.group(&status.name);
        let name = format!("group {}", status.name);
        let dead = group.dead_records(0, 1_000).await?.into_iter().filter(|it| it.stored.is_some());
        let dead = Vec::from_iter(dead.map(|it| (it.offset, it.tries, it.failure)));
        // A floor within a gap of compaction means the same as one at the gap's end.
        let floor = offsets.iter().find(|offset| **offset >= status.floor);
        add(&name, &(status.options, group.policy_status().await?.policy, floor, dead));
    }
    Ok(parts)
}

pub(super) async fn dump(node: &Node) -> Result<String, Failure> {
    let mut dump = Vec::new();
    Export::new(node, "zmesh").write(&mut dump, &mut |_, _, _| {}).await?;
    Ok(String::from_utf8(dump)?)
}

/// The lines of the keys and their elements.
fn key_lines(dump: &str) -> Vec<&str> {
    let is_any = |line: &str, kinds: &[&str]| kinds.contains(&line.split('"').nth(1).unwrap());
    let lines = dump.lines().skip_while(|it| is_any(it, &["zmesh", "policy", "access"]));
    lines.take_while(|it| !is_any(it, &["topic", "outbox", "feed", "periodic", "end"])).collect()
}

async fn restore(mut story: Story) -> Result<usize, Failure> {
    let [source, target] = story.sites.each_ref().map(|site| site.client(&mut story.rng));
    Kv::new(&source).with_timeout(TIMEOUT).state().await?;
    let traffic = story.traffic(&source, &OMITTED);
    sleep(ms(story.rng.u64(2_000..8_000))).await;
    traffic.abort();
    settle(&source).await?;
    let dumped = dump(&source).await?;
    let mut import = Import::new(&target);
    import.check(|| Reader::new(dumped.as_bytes())).await?;
    import.run(Reader::new(dumped.as_bytes())?, Default::default(), &mut |_, _, _| {}).await?;
    let original = parts(&source).await?;
    let mut copy = parts(&target).await?;
    // A dump omits leased keys, so their feeds report them as expired.
    copy.retain(|part, it| {
        original.contains_key(part) || !it.contains(r#""zmesh-change": "expire""#)
    });
    if let Some(part) =
        original.keys().chain(copy.keys()).find(|it| original.get(*it) != copy.get(*it))
    {
        return Err(format!("{part}: {:?} became {:?}", original.get(part), copy.get(part)).into());
    }
    let is_same = key_lines(&dumped) == key_lines(&dump(&target).await?);
    Ok(is_same.then_some(original.len()).ok_or("the keys of a second dump differ")?)
}

fn run(seed: u64, trace: Trace) -> Result<usize, String> {
    fastrand::seed(seed);
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime
        .unwrap()
        .block_on(async { restore(Story::new(seed, trace)).await.map_err(|it| it.to_string()) })
}

#[test]
fn seeds_restore_what_was_dumped() {
    assert!(SIMULATION.run_seeds(scale(1, SEEDS)).into_iter().all(|parts| parts > 5));
}
