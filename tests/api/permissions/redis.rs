//! Batches of Redis commands, as a Redis port sends them.

use std::collections::BTreeSet;

use zmesh::kv::KeyRange;
use zmesh_server::kv::layout::NOTIFICATIONS;
use zmesh_server::kv::notifications::messages;
use zmesh_server::kv::redis::batch::{Outcome, RedisBatch};

use super::{Site, batch, redis, run};
use zmesh_client::internals::*;

const APP: &str = "app read app/; app write app/; app read public/";

#[tokio::test]
async fn each_key_of_a_command_needs_its_verb_in_every_database() {
    let site = Site::start(APP).await;
    let kv = site.kv("app");
    redis(&site.kv, "set secret 1; set public/1 x; rpush app/l 1").await;
    assert_eq!(redis(&kv, "copy public/1 app/a; sort app/l get public/*").await, ":1 x");
    for command in [
        "get secret",
        "mset app/a 1 secret 2",
        "rename public/1 app/a",
        "sort app/l by secre*",
        "sort app/l store public/2",
        "flushall",
        "swapdb 0 1",
        "script flush",
        "_notify.set KEA",
        "_record x",
    ] {
        assert_eq!(redis(&kv, command).await, "REFUSED", "{command}");
    }
    // A pipeline ends before a denied command, and a transaction does not start.
    assert_eq!(redis(&kv, "select 1; set app/a 1; set b 1; set app/c 1").await, "+OK +OK");
    let transaction = RedisBatch { watched: Some(Vec::new()), ..batch("set app/b 1; get secret") };
    assert_eq!(run(&kv, &transaction).await, "REFUSED");
    let watching = RedisBatch { watched: Some(vec![(0, "secret".into())]), ..batch("set app/b 1") };
    assert_eq!(run(&kv, &watching).await, "REFUSED");
    assert_eq!(redis(&site.kv, "exists app/b; select 1; keys *").await, ":0 +OK app/a");
}

#[tokio::test]
async fn a_chosen_seed_does_not_reach_the_elements_of_another_key() {
    let site = Site::start("app read app/; app write app/; other write secret").await;
    let kv = site.kv("app");
    let seeded = |text| RedisBatch { seed: 1, ..batch(text) };
    run(&site.kv, &seeded("sadd secret1 hidden")).await;
    run(&site.kv("other"), &seeded("sadd secret2 hidden")).await;
    let (_, read) = kv.client().query(seeded("smembers app/s").encode()).await.unwrap();
    assert_eq!(Outcome::decode(read.response).unwrap().replies, ["*0\r\n"]);
    assert_eq!(run(&kv, &seeded("sadd app/s own; smembers app/s")).await, ":1 own");
}

#[tokio::test]
async fn listings_have_only_readable_keys() {
    let site = Site::start(APP).await;
    let kv = site.kv("app");
    redis(&site.kv, "set a 1; set app/a 1 ex 100; sadd secret 1; set z 1 ex 100").await;
    assert_eq!(redis(&kv, "keys *; dbsize; randomkey; scan 0").await, "app/a :1 app/a 0 app/a");
    assert!(redis(&kv, "_keyspace").await.starts_with("db0:keys=1,expires=1,"));
    assert_eq!(redis(&site.kv("nobody"), "keys *").await, "REFUSED");

    // So many that a scan needs a cursor, which must not depend on other keys.
    let set =
        |prefix: &str| (0..1_100).fold("mset".to_owned(), |all, n| format!("{all} {prefix}{n} 1"));
    redis(&site.kv, &set("app/")).await;
    let first = redis(&kv, "scan 0 count 300").await;
    redis(&site.kv, &set("secret/")).await;
    assert_eq!(redis(&kv, "scan 0 count 300").await, first);
    let mut cursor = "0".to_owned();
    let mut found = BTreeSet::new();
    while cursor != "0" || found.is_empty() {
        let reply = redis(&kv, &format!("scan {cursor} count 300")).await;
        let mut words = reply.split(' ').map(str::to_owned);
        cursor = words.next().unwrap();
        found.extend(words);
    }
    assert!(found.len() == 1_101 && found.iter().all(|key| key.starts_with("app/")));
}

#[cfg(feature = "lua")]
#[tokio::test]
async fn a_script_has_the_rights_of_its_caller_and_is_undone_if_it_is_denied() {
    let site = Site::start(APP).await;
    let kv = site.kv("app");
    redis(&site.kv, "set secret 1").await;
    let allowed = "eval redis.call('set','app/a',1)~return~redis.call('keys','*') 0";
    assert_eq!(redis(&kv, allowed).await, "app/a");
    for call in ["'get','sec'..'ret'", "'del','secret'", "'flushall'"] {
        let script = format!("eval redis.call('set','app/b',1)~return~redis.pcall({call}) 0");
        let reply = redis(&kv, &script).await;
        assert!(reply.starts_with("-NOPERM"), "{reply}");
    }
    assert_eq!(redis(&site.kv, "keys *").await, "app/a secret");
    assert_eq!(redis(&site.kv("nobody"), "eval return~1 0").await, "REFUSED");
}

#[tokio::test]
async fn keyspace_notifications_name_only_readable_keys() {
    let site = Site::start(APP).await;
    redis(&site.kv, "_notify.set EA").await;
    let mut watch = site.kv("app").rows().watch(KeyRange::prefix(NOTIFICATIONS)).await.unwrap();
    redis(&site.kv, "mset secret 1 app/a 1").await;
    let row = watch.next().await.unwrap().entry.unwrap();
    assert_eq!(site.kv("app").rows().get(row.key.clone()).await.unwrap().unwrap().value, row.value);
    assert_eq!(messages(row.value).unwrap(), [("__keyevent@0__:set".into(), "app/a".into())]);
}
