//! A cluster of the released build becomes one of this build while a program of that build works with it.

use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::process::Command;
use zmesh::ErrorCode;
use zmesh::kv::Kv;
use zmesh::replica::{Client, FEATURE_LEVEL};
use zmesh_testkit::processes::{DEADLINE, Processes};

use super::content::Zmesh;

/// Writes of the released program between two changes.
const BETWEEN: i64 = 50;
/// No revision comes near it by itself.
const FAR: u64 = 1 << 40;

/// Where the released build is: its binary `zmesh`, and `user`, a program against its library.
fn released() -> Option<PathBuf> {
    std::env::var_os("ZMESH_RELEASED").map(PathBuf::from)
}

/// The released program counts what it is told and knows at the end whether anything was lost, done
/// twice, or out of order. What it had in hand before the upgrade is still in its hand after it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn released_members_are_replaced_one_by_one_under_load() {
    let Some(released) = released() else {
        eprintln!("left out: ZMESH_RELEASED does not name a folder with a released build");
        return;
    };
    let mut cluster = filled(&released).await;
    let dir = tempfile::tempdir().unwrap();
    let stop = dir.path().join("stop");
    let mut load = program(&released, &cluster, "load");
    load.arg(&stop);
    let load = tokio::spawn(async move { succeeds(&mut load).await });

    let node = cluster.client("witness", 0).await;
    let kv = Kv::new(&node).timeout(DEADLINE);
    goes_on(&kv).await;
    // Released members get a request without its headers, and are told nothing about subscriptions.
    let echo = node.request::<_, u32>("n1", "zmesh.echo", &7).header("tenant", "a");
    assert_eq!(echo.timeout(DEADLINE).await.unwrap(), 7);
    let _all = node.subscribe(">").await.unwrap();
    assert_eq!(node.publish("news", &7).await, Ok(0));
    let client = Client::new(&node, "kv").timeout(DEADLINE);
    let mut added = 0;
    for number in 0..cluster.count() {
        // One member still does not know what this build has added, so nobody may use it.
        assert_eq!(client.agreed_level(), 1);
        let refused = client.number_above(FAR).await.unwrap_err();
        assert_eq!(refused.code(), ErrorCode::InvalidPayload, "{refused}");
        added = adds_by_both_builds(&cluster, &released, added);
        cluster.stop(number).await;
        goes_on(&kv).await;
        cluster.set_build(number, None);
        cluster.spawn(number).await;
        goes_on(&kv).await;
    }
    let risen = async {
        while client.agreed_level() < FEATURE_LEVEL {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(DEADLINE, risen).await.expect("all members understand all of it");
    adds_by_both_builds(&cluster, &released, added);
    client.number_above(FAR).await.unwrap();
    let mut last = FAR;
    for _ in 0..3 {
        let written = kv.set("after", "the numbers were lifted").await.unwrap();
        assert!(written.revision > last, "{} after {last}", written.revision);
        last = written.revision;
        goes_on(&kv).await;
    }
    std::fs::write(&stop, "").unwrap();
    load.await.unwrap();
    succeeds(&mut program(&released, &cluster, "check")).await;
    Zmesh::of(&cluster, None).must(&["check", "--online"]);
}

/// Whoever uses the command line may have either build, whatever the members have. Returns the sum of all
/// additions.
fn adds_by_both_builds(cluster: &Processes, released: &Path, before: i64) -> i64 {
    let builds = [None, Some(released.join("zmesh"))];
    builds.into_iter().fold(before, |before, build| {
        let added = Zmesh::of(cluster, build).ask(&["kv", "add", "by command"]);
        assert_eq!(added[0]["number"], before + 1);
        before + 1
    })
}

/// A cluster of the released build with what the released program puts into it. That one gives up now and
/// then: the released library may fetch a record more than was asked for, and its `check` expects another number.
async fn filled(released: &Path) -> Processes {
    for _ in 0..10 {
        let options = ["--log-groups", "2", "--snapshot-entries", "500"];
        let mut cluster = Processes::describe(3, &options);
        for number in 0..cluster.count() {
            cluster.set_build(number, Some(released.join("zmesh")));
            cluster.spawn(number).await;
        }
        let run = program(released, &cluster, "fill").output().await.unwrap();
        let complaint = String::from_utf8_lossy(&run.stderr);
        if run.status.success() {
            return cluster;
        }
        assert!(complaint.contains("left: 4\n right: 3"), "{complaint}");
    }
    panic!("the released program never fetched as many records as it asked for");
}

/// The released program, linked to all members.
fn program(released: &Path, cluster: &Processes, what: &str) -> Command {
    let mut command = Command::new(released.join("user"));
    let addresses = (0..cluster.count()).map(|number| cluster.address(number).to_string());
    command.arg(what).args(addresses).kill_on_drop(true);
    command
}

async fn succeeds(command: &mut Command) {
    let run = command.output().await.unwrap();
    let [said, complaint] = [&run.stdout, &run.stderr].map(|text| String::from_utf8_lossy(text));
    eprintln!("{said}");
    assert!(run.status.success(), "{command:?}: {said} {complaint}");
}

/// Waits until the released program has written more.
async fn goes_on(kv: &Kv) {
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
    tokio::time::timeout(DEADLINE, reached).await.expect("the load goes on");
}
