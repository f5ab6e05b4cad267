//! Feeds: every change of a key prefix reaches a topic, once and in order.

use std::collections::BTreeMap;
use std::time::Duration;

use zmesh::kv::{Error, Failure, KeyRange, Limits, Operation};
use zmesh::log::TopicOptions;
use zmesh_testkit::waiting::{DEADLINE, until};

use super::{Site, compacted, records, text};

impl Site {
    /// The records of the topic `changes`, each as its kind, key and value.
    async fn changes(&self) -> Vec<String> {
        self.drained().await;
        let records = records(&self.log.topic("changes")).await.into_iter();
        let line = records.map(|(record, headers)| {
            let kind = headers.get("zmesh-change").unwrap();
            format!("{kind} {}={}", text(&record.key.unwrap()), text(&record.value))
        });
        line.collect()
    }

    async fn feed(&self) {
        self.kv.create_feed("feed", "a/", &self.log.topic("changes")).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn every_kind_of_change_yields_one_record() {
    let site = Site::start().await;
    let kv = &site.kv;
    let topic = site.log.topic("changes");
    topic.create(TopicOptions { record_bytes_max: 200, ..compacted() }).await.unwrap();
    kv.set("a/before", "v").await.unwrap();
    site.feed().await;
    let revision = kv.set("a/1", "one").await.unwrap().revision;
    kv.set("b/1", "elsewhere").await.unwrap();
    kv.txn().then(Operation::add("a/2", 2)).then(Operation::set("a/3", "")).await.unwrap();
    kv.set("a/4", vec![0; 200]).await.unwrap();
    kv.clear("a/missing").await.unwrap();
    kv.txn().then_clear_all(KeyRange::between("a/2", "a/5")).await.unwrap();
    let lease = kv.grant(DEADLINE).await.unwrap().id;
    kv.set("a/5", "leased").lease(lease).await.unwrap();
    kv.revoke(lease).await.unwrap();
    kv.expire("a/1", Duration::from_millis(1)).await.unwrap();

    let expected = [
        "set a/1=one",
        "set a/2=2",
        "set a/3=(string of length 0)",
        "set a/4=(string of length 200)",
        "delete a/2=",
        "delete a/3=",
        "delete a/4=",
        "set a/5=leased",
        "delete a/5=",
        "expire a/1=",
    ];
    until("the expiry", async || (site.changes().await.len() >= expected.len()).then_some(()))
        .await;
    assert_eq!(site.changes().await, expected);
    let headers = records(&topic).await.remove(0).1;
    assert_eq!(headers.get("zmesh-revision"), Some(&*revision.to_string()));

    let other = kv.create_feed("feed", "b/", &topic).await;
    assert_eq!(other, Err(Error::Failed(Failure::FeedExists)));
    assert!(kv.delete_feed("feed").await.unwrap() && kv.feeds().await.unwrap().is_empty());
    kv.set("a/after", "v").await.unwrap();
    assert_eq!(site.changes().await, expected);
}

#[cfg(feature = "tcp")]
#[tokio::test]
async fn collections_are_described() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    let site = Site::start().await;
    site.feed().await;
    let address = "tcp://127.0.0.1:0".parse().unwrap();
    let port = zmesh_ports::tcp::Server::redis(&site.node, None, &address, None).unwrap();
    for command in ["RPUSH a/l x y", "LPOP a/l", "SET a/l s", "DEL a/l", "SADD a/s m", "SPOP a/s"] {
        let mut stream = tokio::net::TcpStream::connect(port.address()).await.unwrap();
        stream.write_all(format!("{command}\r\nQUIT\r\n").as_bytes()).await.unwrap();
        stream.read_to_end(&mut Vec::new()).await.unwrap();
    }
    let expected = [
        "set a/l=(list of length 2)",
        "set a/l=(list of length 1)",
        "set a/l=s",
        "delete a/l=",
        "set a/s=(set of length 1)",
        "delete a/s=",
    ];
    assert_eq!(site.changes().await, expected);
}

/// The copy takes several steps, and the deletion is a purge, which commits in several parts.
#[tokio::test(start_paused = true)]
async fn feed_starts_with_the_current_keys_and_follows_a_purge() {
    const KEYS: usize = 4_200;
    let site = Site::start().await;
    let kv = &site.kv;
    let topic = site.log.topic("changes");
    kv.limits(Limits { history_changes_max: 100, ..Limits::default() }).await.unwrap();
    for first in (0..KEYS).step_by(100) {
        let set =
            |txn: zmesh::kv::Txn, number| txn.then(Operation::set(format!("a/{number}"), "v"));
        (first..first + 100).fold(kv.txn(), set).await.unwrap();
    }
    kv.create_feed("feed", "a/", &topic).with_current_keys().await.unwrap();
    kv.set("a/999", "new").await.unwrap();
    site.drained().await;
    let last = records(&topic).await.into_iter().map(|(it, _)| (it.key.unwrap(), it.value));
    let last = BTreeMap::from_iter(last);
    assert_eq!((last.len(), &last[&b"a/999"[..]][..]), (KEYS, &b"new"[..]));

    kv.txn().then_clear_all(KeyRange::prefix("a/")).await.unwrap();
    assert_eq!(site.changes().await.iter().filter(|it| it.starts_with("delete")).count(), KEYS);
}

/// Overwriting a key does not grow a store, but its record does.
#[tokio::test(start_paused = true)]
async fn full_store_refuses_fed_writes_but_deletes_and_drains() {
    let site = Site::start().await;
    let kv = &site.kv;
    let topic = site.log.topic("changes");
    site.feed().await;
    topic.delete().await.unwrap();
    kv.limits(Limits { bytes_max: 5_000, ..Limits::default() }).await.unwrap();
    let mut written = 0;
    while kv.set("a/1", "v").await.is_ok() {
        written += 1;
        assert!(written < 100, "the outbox grows without a limit");
    }
    kv.clear("a/1").await.unwrap();
    assert_eq!(site.blocked("changes").await.records, written + 1);

    topic.create(TopicOptions::default()).await.unwrap();
    assert_eq!(site.changes().await.len() as u64, written + 1);
    kv.set("a/1", "v").await.unwrap();
}
