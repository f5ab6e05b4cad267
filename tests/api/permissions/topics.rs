//! Topics, consumer groups, the outbox and feeds.

use std::time::Duration;

use zmesh::jobs::{JobState, Jobs};
use zmesh::kv::Operation;
use zmesh::log::groups::GroupOptions;
use zmesh::log::{ReadLimits, Record, Start, TopicOptions};
use zmesh_protocol::access::AUDIT_TOPIC;
use zmesh_testkit::waiting::DEADLINE;

use super::{Site, denied};

const RULES: &str = "append append jobs; consume consume jobs; manage manage jobs";

#[tokio::test]
async fn each_operation_on_a_topic_needs_its_own_verb() {
    let site = Site::start(RULES).await;
    let options = TopicOptions::default();
    let later = Duration::from_secs(600);
    site.log.topic("jobs").append(Record::new("first")).deliver_after(later).await.unwrap();
    for name in ["append", "consume", "manage", "nobody"] {
        let topic = site.log(name).topic("jobs");
        let group = topic.group("workers");
        let cursor = topic.cursor("c");
        let mark = topic.cursor("_mirror");
        let expect = |verb: &str, result: Result<(), String>| {
            if verb == name { result.unwrap() } else { denied(result) }
        };
        macro_rules! needs {
            ($verb:literal, $($operation:expr),+) => {
                $(expect($verb, $operation.await.map(drop).map_err(|it| it.to_string()));)+
            };
        }
        needs!("append", topic.append(Record::new("a")), topic.cancel_scheduled(1));
        needs!("append", topic.append(Record::new("b")).deliver_after(later));
        needs!("consume", topic.read(0, ReadLimits::default()), topic.offset_at(0));
        needs!("consume", cursor.store(1), cursor.load());
        needs!("consume", topic.scheduled_with_records(0, 10));
        needs!("consume", group.create(Start::First, GroupOptions::default()), group.status());
        needs!("consume", group.dead_letters(0), group.requeue(&[0]));
        needs!("manage", topic.create(options), topic.configure(options), topic.trim(0));
        needs!("manage", mark.clear(), group.delete());
        assert_eq!(topic.view().await.is_ok(), name != "nobody");
        needs!("manage", topic.delete());
    }
}

#[tokio::test]
async fn lists_of_topics_are_filtered_and_a_prefix_does_not_include_the_audit_topic() {
    let rules = format!("app append b*; all append *; all manage *; auditor consume {AUDIT_TOPIC}");
    let site = Site::start(&rules).await;
    for name in ["a", "b1", "b2", "c"] {
        let topic = site.log.topic(name);
        topic.append(Record::new("")).deliver_after(Duration::from_secs(600)).await.unwrap();
    }
    let names = async |name: &str, limit| {
        let topics = site.log(name).topics("", "", limit).await.unwrap();
        Vec::from_iter(topics.into_iter().map(|(name, _)| name))
    };
    assert_eq!(names("app", 1).await, ["b1"]);
    assert_eq!(names("all", 9).await, ["a", "b1", "b2", "c"]);
    let scheduled = site.log("app").scheduled_counts().await.unwrap();
    assert_eq!(Vec::from_iter(scheduled.into_keys()), ["b1", "b2"]);

    denied(site.log("all").topic(AUDIT_TOPIC).append(Record::new("")).await);
    denied(site.log("all").topic(AUDIT_TOPIC).delete().await);
    let mut audit = site.log("auditor").topic(AUDIT_TOPIC).tail(Start::First);
    let is_denial = |value: &[u8]| String::from_utf8_lossy(value).contains("\"all\"");
    let found = async { while !is_denial(&audit.next().await.unwrap().record.value) {} };
    tokio::time::timeout(DEADLINE, found).await.unwrap();
}

#[tokio::test]
async fn a_tail_and_a_consumer_end_with_the_right() {
    let site = Site::start(RULES).await;
    site.log.topic("jobs").append(Record::new("a")).await.unwrap();
    let topic = site.log("consume").topic("jobs");
    topic.group("workers").create(Start::First, GroupOptions::default()).await.unwrap();
    let mut member = topic.group("workers").consumer("one").join().await.unwrap();
    member.next().await.unwrap().ack().await.unwrap();
    let mut tail = topic.tail(Start::First);
    tail.next().await.unwrap();
    let ended =
        tokio::time::timeout(DEADLINE / 2, async { tokio::join!(tail.next(), member.next()) });
    let (tailed, fetched) = tokio::join!(ended, site.withdraw("consume consume jobs")).0.unwrap();
    denied(tailed);
    denied(fetched);
}

#[tokio::test]
async fn the_outbox_and_feeds_need_the_rights_to_their_topics_and_keys() {
    let site = Site::start("app write app/; app read app/; app append out; other append x").await;
    let kv = site.kv("app");
    let out = site.log.topic("out");
    let secret = site.log.topic("secret");
    let append =
        |topic| kv.txn().then(Operation::set("app/a", "")).then_append(topic, Record::new(""));
    append(&out).await.unwrap();
    denied(append(&secret).await);
    secret.append(Record::new("")).await.unwrap();
    secret.group("g").create(Start::First, GroupOptions::default()).await.unwrap();
    let mut member = secret.group("g").consumer("one").join().await.unwrap();
    denied(kv.txn().then_ack(&member.next().await.unwrap()).await);

    kv.create_feed("own", "app/", &out).await.unwrap();
    denied(kv.create_feed("wide", "a", &out).await);
    denied(kv.create_feed("elsewhere", "app/", &secret).await);
    denied(kv.pending_records("secret").await);
    denied(kv.discard_pending("out", 1).await);
    assert_eq!(site.kv("other").feeds().await.unwrap(), []);
    denied(site.kv("other").delete_feed("own").await);
    assert!(!site.kv("other").delete_feed("none").await.unwrap());
    assert!(kv.delete_feed("own").await.unwrap());
}

#[tokio::test]
async fn a_refused_feed_creates_no_topic() {
    let site = Site::start("app read app/; app append *; app manage *").await;
    let kv = site.kv("app");
    let log = site.log("app");
    kv.create_feed("taken", "app/", &log.topic("first")).await.unwrap();
    kv.create_feed("taken", "app/", &log.topic("second")).await.unwrap_err();
    for (prefix, shown) in [("red", "\"red*\""), ("", "\"*\"")] {
        let error = kv.create_feed("wide", prefix, &log.topic("second")).await.unwrap_err();
        assert!(error.to_string().contains(shown), "{error}");
    }
    let error = log.topic("second").view().await.unwrap_err();
    assert_eq!(error.code(), zmesh::ErrorCode::TopicUnknown);
}

#[tokio::test]
async fn rights_on_a_queue_cover_its_results() {
    let site = Site::start(RULES).await;
    let queue = |name| Jobs::of(&site.kv(name), &site.log(name).topic("jobs")).into_queue();
    let job = queue("append").enqueue(&20).await.unwrap();
    let unwanted = queue("append").enqueue(&0).await.unwrap();
    assert!(unwanted.cancel().await.unwrap());
    let _worker = queue("consume").work(async |_, it: u8| Ok(it + 1)).start().await.unwrap();
    assert_eq!(job.result::<u8>(DEADLINE).await.unwrap(), 21);
    assert_eq!(job.status().await.unwrap().state, JobState::Done);
    denied(queue("stranger").job(&job.id()).unwrap().status().await);
    denied(site.kv("append").set("_result/jobs/1", "forged").await);
    denied(site.kv("consume").get("_result/other/1").await);
}

#[tokio::test]
async fn producer_keeps_a_cancelled_job_from_committing() {
    let site = Site::start(RULES).await;
    let queue = |name| Jobs::of(&site.kv(name), &site.log(name).topic("jobs")).into_queue();
    let job = queue("append").enqueue(&()).await.unwrap();
    let group = queue("consume").topic().group("workers");
    let mut consumer = group.consumer("late").join().await.unwrap();
    let late = consumer.next().await.unwrap();
    // Joining under the same name takes the job from the first consumer.
    let _successor = group.consumer("late").join().await.unwrap();
    assert!(job.cancel().await.unwrap());
    assert!(site.kv("consume").txn().then_ack(&late).await.unwrap().was_processed);
}
