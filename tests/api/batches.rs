//! `get_many`, `set_many` and `clear_many`: results, limits, atomicity and failover.
#![cfg(feature = "testing")]

use std::fmt::Debug;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use zmesh::kv::{Condition, Entry, Error, Failure, InvalidCommand, KeyRange, Kv, Limits};
use zmesh::replica::session::IdempotencyKey;
use zmesh::replica::{AckLevel, Acks};
use zmesh::testing::TestCluster;
use zmesh::{Effect, ErrorCode};
use zmesh_commands::kv::{PAGE_BYTES_MAX, VALUE_BYTES_MAX};
use zmesh_testkit::waiting::{DEADLINE, until};

const LONG: Duration = Duration::from_secs(600);
/// No two values of this size fit into one page.
const LARGE: usize = PAGE_BYTES_MAX as usize / 2;

async fn start(members: usize) -> (TestCluster, Kv) {
    let cluster = TestCluster::builder(members).memory_disks().start().await.unwrap();
    let kv = cluster.kv().with_timeout(DEADLINE);
    kv.state().await.unwrap();
    (cluster, kv)
}

/// The first byte of each value, with `-` for a missing key.
fn initials(found: Result<Vec<Option<Entry>>, Error>) -> String {
    let initial = |it: &Option<Entry>| it.as_ref().map_or('-', |it| char::from(it.value[0]));
    found.unwrap().iter().map(initial).collect()
}

fn keys(count: usize) -> impl Iterator<Item = String> {
    (0..count).map(|number| format!("k{number}"))
}

fn pairs(count: usize) -> impl Iterator<Item = (String, &'static str)> {
    keys(count).map(|key| (key, "v"))
}

/// The error of an operation that has changed nothing.
#[track_caller]
fn refusal<T: Debug>(result: Result<T, Error>) -> Error {
    let error = result.unwrap_err();
    assert_eq!(error.effect(), Effect::None, "{error}");
    error
}

#[tokio::test]
async fn results_follow_the_keys_including_missing_and_repeated_ones() {
    let (_cluster, kv) = start(1).await;
    assert_eq!(initials(kv.get_many(["a", "b"]).await), "--");
    let written = kv.set_many([("b", "0"), ("a", "1"), ("b", "2")]).await.unwrap();
    let found = kv.get_many(["b", "none", "a", "b"]).await.unwrap();
    assert_eq!(found[0], kv.get("b").await.unwrap());
    assert!(found.iter().flatten().all(|it| (it.revision, it.version) == (written.revision, 1)));
    assert_eq!(initials(Ok(found)), "2-12");
    assert_eq!(kv.get_many(["a", "none"]).decode().await, Ok(vec![Some(1_u8), None]));
    assert!(matches!(kv.get_many(["a"]).decode::<String>().await, Err(Error::Payload(_))));

    assert_eq!(kv.clear_many(["b", "none", "b"]).await, Ok(1));
    assert_eq!(initials(kv.get_many(["a", "b"]).await), "1-");
    assert_eq!(initials(kv.get_many(["a", "b"]).at(written.revision).await), "12");
}

#[tokio::test]
async fn empty_batch_changes_nothing() {
    let (_cluster, kv) = start(1).await;
    let revision = kv.set("a", "1").await.unwrap().revision;
    assert_eq!(kv.get_many(keys(0)).into_future().now_or_never(), Some(Ok(Vec::new())));
    assert_eq!(kv.set_many(pairs(0)).await.unwrap().revision, revision);
    assert_eq!(kv.set_many(pairs(0)).ttl(LONG).await.unwrap().revision, revision);
    assert_eq!(kv.clear_many(keys(0)).await, Ok(0));
}

#[tokio::test]
async fn batch_beyond_a_limit_is_refused_before_anything_changes() {
    let (cluster, kv) = start(1).await;
    let too_large = |keys, keys_max| Error::BatchTooLarge { keys, keys_max };
    let absent = || Condition::absent("none");
    assert_eq!(refusal(kv.set_many(pairs(129)).await), too_large(129, 128));
    assert_eq!(refusal(kv.set_many(pairs(128)).ttl(LONG).await), too_large(128, 127));
    assert_eq!(refusal(kv.set_many(pairs(128)).when(absent()).await), too_large(128, 127));
    assert_eq!(refusal(kv.clear_many(keys(129)).await), too_large(129, 128));
    assert_eq!(refusal(kv.get_many(keys(10_001)).await), too_large(10_001, 10_000));
    assert_eq!(refusal(kv.get_many(["a", ""]).await), InvalidCommand::Key.into());
    assert_eq!(refusal(kv.set_many([("a", "1"), ("", "2")]).await), InvalidCommand::Key.into());
    let reserved = [(&b"a"[..], "1"), (&b"\xffredis/hx"[..], "2")];
    assert_eq!(refusal(kv.set_many(reserved).await), InvalidCommand::Reserved.into());
    let value = Bytes::from(vec![0; VALUE_BYTES_MAX]);
    for kv in [kv.clone(), Kv::local(cluster.node(0), cluster.replica(0))] {
        let error = refusal(kv.set_many(keys(2).map(|key| (key, value.clone()))).await);
        assert_eq!(error.code(), ErrorCode::PayloadTooLarge, "{error}");
    }
    assert_eq!(kv.count(KeyRange::all()).await, Ok(0));

    kv.set_many(pairs(127)).ttl(LONG).await.unwrap();
    kv.set_many(pairs(126)).ttl(LONG).when(absent()).await.unwrap();
    kv.set_many(pairs(128)).await.unwrap();
    assert_eq!(kv.get_many(keys(10_000)).await.unwrap().iter().flatten().count(), 128);
    assert_eq!(kv.clear_many(keys(128)).await, Ok(128));
}

#[tokio::test]
async fn full_store_refuses_a_whole_batch_and_still_reads_and_deletes() {
    let (_cluster, kv) = start(1).await;
    kv.limits(Limits { bytes_max: 1_000, ..Limits::default() }).await.unwrap();
    kv.set_many(pairs(2)).await.unwrap();
    assert_eq!(refusal(kv.set_many(pairs(20)).await).code(), ErrorCode::QuotaExceeded);
    assert_eq!(initials(kv.get_many(keys(4)).await), "vv--");
    assert_eq!(kv.clear_many(keys(4)).await, Ok(2));
}

#[tokio::test]
async fn options_apply_to_every_key() {
    let (_cluster, kv) = start(1).await;
    kv.set_many(pairs(2)).ttl(LONG).await.unwrap();
    let found = kv.get_many(["none", "k0", "k1"]).with_attributes().await.unwrap();
    let expiries = Vec::from_iter(found.iter().map(|it| it.as_ref()?.1.expires_at));
    assert!(expiries[0].is_none() && expiries[1].is_some() && expiries[1] == expiries[2]);
    kv.set_many(pairs(2)).ttl(Duration::from_millis(1)).await.unwrap();
    until("the expiry", async || (initials(kv.get_many(keys(2)).await) == "--").then_some(()))
        .await;

    let lease = kv.grant(LONG).await.unwrap().id;
    kv.set_many(pairs(2)).lease(lease).await.unwrap();
    kv.revoke(lease).await.unwrap();
    assert_eq!(initials(kv.get_many(keys(2)).await), "--");

    let guard = kv.lock("lock", LONG).await.unwrap();
    let fence = guard.fence().clone();
    let current = kv.set_many(pairs(2)).fenced_by(&fence).await.unwrap().revision;
    guard.release().await.unwrap();
    assert_eq!(refusal(kv.set_many(pairs(3)).fenced_by(&fence).await), Failure::Fenced.into());
    assert_eq!(refusal(kv.clear_many(keys(2)).fenced_by(&fence).await), Failure::Fenced.into());
    let absent = || Condition::absent("k1");
    let conflict = Error::Conflict { current };
    assert_eq!(refusal(kv.set_many(pairs(3)).when(absent()).await), conflict);
    assert_eq!(refusal(kv.clear_many(keys(2)).when(absent()).await), conflict);
    assert_eq!(initials(kv.get_many(keys(3)).await), "vv-");
}

#[tokio::test]
async fn replicas_answer_reads_that_need_no_quorum() {
    let (mut cluster, kv) = start(3).await;
    let leader = cluster.leader().await.unwrap();
    let follower = cluster.id((leader + 1) % 3).clone();
    let early = kv.clone().with_acks(Acks::Leader).set_many(pairs(2)).await.unwrap();
    assert!(early.level == AckLevel::Leader && early.revision == 0, "{early:?}");

    // The read waits for the second write, and then takes two pages.
    let large = |byte| keys(2).map(move |key| (key, vec![byte; LARGE]));
    let next = kv.set_many(large(b'1')).await.unwrap().revision + 1;
    let read = kv.get_many(keys(3)).at_least(next).on(&follower).into_future();
    let (found, written) = tokio::join!(read, kv.set_many(large(b'2')).into_future());
    assert_eq!(initials(found), "22-");
    let revision = written.unwrap().revision;
    assert_eq!(initials(kv.get_many(keys(3)).at_least(revision).await), "22-");

    cluster.kill(leader);
    cluster.kill((leader + 2) % 3);
    assert_eq!(initials(kv.get_many(keys(3)).stale(&follower).await), "22-");
    let behind = kv.get_many(keys(3)).stale(&follower).at_least(revision + 1).await;
    assert_eq!(refusal(behind).code(), ErrorCode::Behind);
}

/// Reads three keys that are always written together, and returns the initial of their value.
async fn read_together(kv: &Kv) -> char {
    let seen = initials(kv.get_many(["k0", "none", "k1", "k2", "k0"]).await);
    assert_eq!(seen, "?-???".replace('?', &seen[..1]));
    char::from(seen.as_bytes()[0])
}

/// Reads keys while they are being written, until their values start with `j`.
async fn read_during_writes(kv: &Kv, value_bytes: usize) {
    let writes = async {
        for byte in b'a'..=b'j' {
            kv.set_many(keys(3).map(|key| (key, vec![byte; value_bytes]))).await.unwrap();
        }
    };
    let reads = async { while read_together(kv).await != 'j' {} };
    tokio::time::timeout(DEADLINE, async { tokio::join!(writes, reads) }).await.unwrap();
}

#[tokio::test]
async fn all_pages_of_a_read_have_one_revision_and_one_time() {
    let (_cluster, kv) = start(1).await;
    read_during_writes(&kv, LARGE).await;

    let write = kv.set_many(keys(3).map(|key| (key, vec![b'x'; LARGE])));
    write.ttl(Duration::from_millis(100)).await.unwrap();
    let reads = async { while read_together(&kv).await != '-' {} };
    tokio::time::timeout(DEADLINE, reads).await.unwrap();
}

#[tokio::test]
async fn batch_is_applied_once_across_a_failover() {
    let (mut cluster, kv) = start(3).await;
    let leader = cluster.leader().await.unwrap();
    let writes = (0..20).map(|_| kv.set_many(pairs(3)).into_future());
    let mut writes = Box::pin(futures_util::future::try_join_all(writes));
    // The leader dies while the writes are in flight.
    let early = (&mut writes).now_or_never();
    assert!(early.is_none());
    tokio::task::yield_now().await;
    cluster.kill(leader);
    let (written, found) = tokio::join!(writes, kv.get_many(keys(3)).into_future());
    written.unwrap();
    assert!(["---", "vvv"].contains(&initials(found).as_str()));

    let once = kv.once(IdempotencyKey::new(7, 7));
    let revision = once.set_many(pairs(3)).await.unwrap().revision;
    assert_eq!(once.set_many(pairs(3)).await.unwrap().revision, revision);
    let found = kv.get_many(keys(3)).await.unwrap();
    assert_eq!(Vec::from_iter(found.iter().flatten().map(|it| it.version)), [21; 3]);
}
