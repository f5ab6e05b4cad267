//! Disks that are slow, full, corrupted or lose writes, and clocks that jump.

use std::os::unix::fs::FileExt;
use std::path::Path;

use zmesh::kv::Kv;
use zmesh::{Effect, ErrorCode};
use zmesh_replica::FEATURE_LEVEL;
use zmesh_testkit::plan::ms;
use zmesh_testkit::processes::Processes;
use zmesh_testkit::shim::Shim;
use zmesh_testkit::small_disk::SmallDisk;

use crate::lifecycle::replace;
use crate::scenario::{Attempts, Requirements, Scenario, rounds};

/// The maximum numbers of elections and unknown outcomes that a slow disk may cause.
const ELECTIONS_MAX: u64 = 3;
const UNKNOWN_MAX: u64 = 50;

async fn scenario(name: &'static str) -> Scenario {
    Scenario::start(name, Requirements { shims: true, ..Requirements::default() }).await
}

/// A leader whose syncs take 50 ms only slows down writers, or is replaced. Elections do not
/// repeat, few operations time out, and the rest of the process stays responsive.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: a long scenario at full load"]
async fn slow_disk_only_slows_writes() {
    let scenario = scenario("slow-disk").await;
    let mut attempts = Attempts::new("too many elections or unknown outcomes");
    for _ in 0..rounds(1) {
        let is_stable = async || {
            let leader = scenario.leader().await;
            let term = scenario.term().await;
            let before = scenario.load.oracle.counts();
            scenario.shims[leader].slow_syncs(ms(50));
            scenario.wait_for_progress("the leader's disk is slow").await;
            let echo = scenario.echo(leader).await;
            scenario.shims[leader].slow_syncs(ms(0));
            scenario.wait_for_progress("the disk is fast again").await;
            let elections = scenario.term().await - term;
            let unknown = scenario.load.oracle.counts().unknown - before.unknown;
            eprintln!("a slow disk: {elections} elections, {unknown} unknown, echo {echo:?}");
            elections <= ELECTIONS_MAX && unknown <= UNKNOWN_MAX && echo < ms(10)
        };
        attempts.until_success(is_stable).await;
    }
    scenario.end().await;
}

/// All computers lose power simultaneously, and with it every unsynced write.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: a long scenario at full load"]
async fn acknowledged_writes_survive_a_power_failure_of_all_members() {
    let mut scenario = scenario("unsynced").await;
    for shim in &scenario.shims {
        shim.begin_journal();
        // Otherwise most writes would already be synced when a process is killed.
        shim.slow_syncs(ms(10));
    }
    let mut lost = 0;
    for round in 0..rounds(2) {
        scenario.wait_for_progress(&format!("round {round}")).await;
        for number in scenario.all() {
            scenario.cluster.kill(number).await;
        }
        for number in scenario.all() {
            lost += scenario.shims[number].lose_unsynced();
            scenario.cluster.spawn(number).await;
        }
    }
    scenario.wait_for_progress("all members restarted").await;
    eprintln!("{lost} unsynced writes were rolled back");
    assert!(lost > 0, "no write was in flight during a power failure");
    scenario.end().await;
}

/// The control for the test above: without syncs, acknowledged writes are lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_writes_are_lost_without_syncs() {
    let mut cluster = Processes::describe(1, &["--log-groups", "0", "--sync", "never"]);
    let shim = Shim::new(cluster.data_dir(0).with_extension("shim"));
    cluster.set_environment(0, shim.environment());
    cluster.spawn(0).await;
    let client = cluster.client("client", 0).await;
    let kv = Kv::new(&client).with_timeout(ms(20_000));
    // The feature level entry is always synced, together with all earlier entries.
    let agreed = async {
        while kv.client().agreed_level() < FEATURE_LEVEL {
            tokio::time::sleep(ms(5)).await;
        }
    };
    tokio::time::timeout(ms(20_000), agreed)
        .await
        .expect("the member reaches the newest feature level");
    shim.begin_journal();
    kv.set("key", "value").await.unwrap();
    cluster.kill(0).await;
    assert!(shim.lose_unsynced() > 0);
    cluster.spawn(0).await;
    assert_eq!(kv.get("key").await.unwrap(), None);
}

/// Each file of a follower gets a flipped bit or is truncated. The follower refuses to start,
/// repairs the file, or does not need it. The other members lose nothing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: a long scenario at full load"]
async fn damaged_files_of_one_member_lose_no_data() {
    let mut scenario = scenario("damaged").await;
    for round in 0..rounds(2) {
        let victim = scenario.after(scenario.leader().await);
        scenario.wait_for_progress("before the damage").await;
        scenario.cluster.kill(victim).await;
        let dir = scenario.cluster.data_dir(victim);
        let mut damaged = 0;
        for service in ["kv", "log0"] {
            damaged += damage_all(&dir.join(service), &mut scenario.rng, round > 0);
        }
        assert!(damaged >= 4, "{damaged} files");
        match scenario.cluster.try_spawn(victim).await {
            Err((code, stderr)) => {
                assert_eq!(code, Some(5), "{stderr}");
                scenario
                    .wait_for_progress(&format!(
                        "{victim} refused to start with {damaged} damaged files"
                    ))
                    .await;
            }
            Ok(()) => {
                // A truncated WAL can be indistinguishable from a torn last write.
                assert!(round > 0, "flipped bits were not detected");
                scenario
                    .wait_for_progress(&format!("{victim} runs with {damaged} damaged files"))
                    .await;
                scenario.cluster.kill(victim).await;
            }
        }
        replace(&mut scenario, victim).await;
        scenario.wait_for_progress("the member is a voter again").await;
    }
    scenario.end().await;
}

/// Flips a bit in every non-empty file. With `truncates`, some files are truncated instead. Returns
/// the number of damaged files.
fn damage_all(dir: &Path, rng: &mut fastrand::Rng, truncates: bool) -> usize {
    let mut damaged = 0;
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let mut bytes = std::fs::read(&path).unwrap();
        // Files are preallocated, so skip the trailing zeros.
        let Some(last) = bytes.iter().rposition(|byte| *byte != 0) else { continue };
        let at = rng.usize(..=last);
        let file = std::fs::File::options().write(true).open(&path).unwrap();
        if truncates && rng.u8(..4) == 0 {
            file.set_len(at as u64).unwrap();
        } else {
            bytes[at] ^= 1 << rng.u8(..8);
            file.write_all_at(&bytes[at..=at], at as u64).unwrap();
        }
        damaged += 1;
    }
    damaged
}

/// Clocks jump forward and back by hours and days. No decision may depend on the wall clock.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: a long scenario at full load"]
async fn clock_jumps_have_no_effect() {
    let scenario =
        Scenario::start("clocks", Requirements { shims: true, ..Requirements::default() }).await;
    let mut attempts = Attempts::new("an operation was lost");
    for _ in 0..rounds(1) {
        let steps = async || {
            let before = scenario.load.oracle.counts();
            for seconds in [3_600, -3_600, 86_400, -86_400, 0] {
                for (number, shim) in scenario.shims.iter().enumerate() {
                    shim.step_clock(if number == 0 { -seconds } else { seconds });
                }
                scenario.wait_for_progress(&format!("clocks are off by {seconds} s")).await;
            }
            scenario.load.oracle.counts().unknown == before.unknown
        };
        attempts.until_success(steps).await;
    }
    scenario.end().await;
}

/// Far more large writes than the files can hold.
const WRITES_MAX: usize = 2_000;

/// With all disks full, writes fail with `NO_SPACE` and reads are served. Once space is freed,
/// writes resume without a restart.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: needs root and mount"]
async fn full_disks_refuse_writes_until_space_is_freed() {
    let requirements = Requirements { disk: Some("256m"), ..Requirements::default() };
    let scenario = Scenario::start("full-disk", requirements).await;
    let kv = Kv::new(&scenario.load.nodes[0]).with_timeout(ms(3_000));
    let large = vec![7; 256 << 10];
    kv.set("large", large.clone()).await.unwrap();
    scenario.load.oracle.disk_is_full();
    scenario.disks.iter().for_each(SmallDisk::fill);
    scenario.load.record("all disks are full");
    let mut refused = None;
    for number in 0..WRITES_MAX {
        match kv.set(format!("large/{number}"), large.clone()).await {
            Err(error) if error.code() == ErrorCode::NoSpace => {
                refused = Some(error);
                break;
            }
            Ok(_) | Err(_) => {}
        }
    }
    let refused = refused.expect("a write that fails with NO_SPACE");
    assert_eq!(refused.effect(), Effect::None, "{refused}");
    assert_eq!(kv.get("large").await.unwrap().unwrap().value.len(), large.len());
    scenario.disks.iter().for_each(SmallDisk::free_space);
    scenario.wait_for_progress("space was freed").await;
    scenario.end().await;
}
