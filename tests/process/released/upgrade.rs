//! A rolling upgrade from the released build to this one, under load from a client of the released
//! build.

use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::process::Command;
use zmesh::ErrorCode;
use zmesh::kv::Kv;
use zmesh::log::Log;
use zmesh::replica::{Client, FEATURE_LEVEL};
use zmesh_testkit::processes::{DEADLINE, Processes};

use super::content::Zmesh;

/// Writes by the released client between two upgrade steps.
const BETWEEN: i64 = 50;
/// A revision far above any that is reached normally.
const HIGH_REVISION: u64 = 1 << 40;

/// Returns the directory of the released build: its `zmesh` binary, and `user`, a client of its
/// library.
pub(super) fn released() -> PathBuf {
    std::env::var_os("ZMESH_RELEASED").expect("ZMESH_RELEASED is set").into()
}

/// The released client tracks its replies and checks at the end that nothing was lost, duplicated
/// or reordered. Whatever it held before the upgrade, it still holds afterwards.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a released binary: .ci/steps/released"]
async fn released_members_are_replaced_one_by_one_under_load() {
    let released = released();
    let mut cluster = filled(&released).await;
    let dir = tempfile::tempdir().unwrap();
    let stop = dir.path().join("stop");
    let mut load = program(&released, &cluster, "load");
    load.arg(&stop);
    let load = tokio::spawn(async move { succeeds(&mut load).await });

    let node = cluster.client("witness", 0).await;
    let kv = Kv::new(&node).timeout(DEADLINE);
    wait_for_writes(&kv).await;
    // Released members receive requests without headers, and no subscription messages.
    let echo = node.request::<_, u32>("n1", "zmesh.echo", &7).header("tenant", "a");
    assert_eq!(echo.timeout(DEADLINE).await.unwrap(), 7);
    let _all = node.subscribe(">").await.unwrap();
    assert_eq!(node.publish("news", &7).await, Ok(0));
    let client = Client::new(&node, "kv").timeout(DEADLINE);
    let mut added = 0;
    for number in 0..cluster.count() {
        // At least one member lacks the new features, so they must stay disabled.
        assert_eq!(client.agreed_level(), 1);
        let refused = client.number_above(HIGH_REVISION).await.unwrap_err();
        assert_eq!(refused.code(), ErrorCode::InvalidPayload, "{refused}");
        added = adds_by_both_builds(&cluster, &released, added);
        batch_is_read_back(&kv, added).await;
        cluster.stop(number).await;
        wait_for_writes(&kv).await;
        cluster.set_build(number, None);
        cluster.spawn(number).await;
        wait_for_writes(&kv).await;
    }
    let risen = async {
        while client.agreed_level() < FEATURE_LEVEL {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(DEADLINE, risen).await.expect("the feature level is raised");
    adds_by_both_builds(&cluster, &released, added);
    client.number_above(HIGH_REVISION).await.unwrap();
    let mut last = HIGH_REVISION;
    for _ in 0..3 {
        let written = kv.set("after", "the numbers were lifted").await.unwrap();
        assert!(written.revision > last, "{} after {last}", written.revision);
        last = written.revision;
        wait_for_writes(&kv).await;
    }
    std::fs::write(&stop, "").unwrap();
    load.await.unwrap();
    succeeds(&mut program(&released, &cluster, "check")).await;
    Zmesh::of(&cluster, None).run(&["check", "--online"]);
}

/// Adds through the command line of each build, whichever build the members run. Returns the
/// running total.
fn adds_by_both_builds(cluster: &Processes, released: &Path, before: i64) -> i64 {
    let builds = [None, Some(released.join("zmesh"))];
    builds.into_iter().fold(before, |before, build| {
        let added = Zmesh::of(cluster, build).json(&["kv", "add", "by command"]);
        assert_eq!(added[0]["number"], before + 1);
        before + 1
    })
}

async fn batch_is_read_back(kv: &Kv, number: i64) {
    kv.set_many(["batch/a", "batch/b"].map(|key| (key, number.to_string()))).await.unwrap();
    let found = kv.get_many(["batch/b", "batch/none", "batch/a"]).decode().await;
    assert_eq!(found, Ok(vec![Some(number), None, Some(number)]));
}

/// Starts a cluster of the released build and fills it with the released client. That client fails
/// occasionally: its library may fetch one record more than requested, which its `check` does not
/// expect.
async fn filled(released: &Path) -> Processes {
    for _ in 0..10 {
        let options = ["--log-groups", "2", "--snapshot-entries", "500"];
        let mut cluster = Processes::describe(3, &options);
        for number in 0..cluster.count() {
            cluster.set_build(number, Some(released.join("zmesh")));
            cluster.spawn(number).await;
        }
        let run = program(released, &cluster, "fill").output().await.unwrap();
        let stderr = String::from_utf8_lossy(&run.stderr);
        assert!(run.status.success() || stderr.contains("left: 4\n right: 3"), "{stderr}");
        if run.status.success() && jobs_in_flight(&cluster).await == 3 {
            return cluster;
        }
    }
    panic!("the released program never fetched as many records as it asked for");
}

/// The surplus fetch may commit after the released client has counted, so this counts again after a
/// write that changes nothing.
async fn jobs_in_flight(cluster: &Processes) -> u64 {
    let node = cluster.client("counter", 0).await;
    let topic = Log::new(&node).with_timeout(DEADLINE).topic("user.jobs");
    topic.cursor("user").store(5).await.unwrap();
    let status = topic.group("crew").status().await.unwrap();
    node.stop().await;
    status.in_flight
}

/// Returns the command for the released client, connected to all members.
fn program(released: &Path, cluster: &Processes, what: &str) -> Command {
    let mut command = zmesh_testkit::async_command(released.join("user"));
    let addresses = (0..cluster.count()).map(|number| cluster.address(number).to_string());
    command.arg(what).args(addresses).kill_on_drop(true);
    command
}

async fn succeeds(command: &mut Command) {
    let run = command.output().await.unwrap();
    let [stdout, stderr] = [&run.stdout, &run.stderr].map(|text| String::from_utf8_lossy(text));
    eprintln!("{stdout}");
    assert!(run.status.success(), "{command:?}: {stdout} {stderr}");
}

/// Waits until the released client has written `BETWEEN` more times.
async fn wait_for_writes(kv: &Kv) {
    let count = async || match kv.get("roll/count").await.unwrap() {
        Some(entry) => std::str::from_utf8(&entry.value).unwrap().parse::<i64>().unwrap(),
        None => 0,
    };
    let goal = count().await + BETWEEN;
    let reached = async {
        while count().await < goal {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(DEADLINE, reached).await.expect("the load continues");
}
