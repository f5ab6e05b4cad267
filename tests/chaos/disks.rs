//! Disks that are slow, full, damaged or forgetful, and clocks that jump.

use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use zmesh::kv::Kv;
use zmesh::replica::FEATURE_LEVEL;
use zmesh::{Effect, ErrorCode};
use zmesh_testkit::plan::ms;
use zmesh_testkit::processes::Processes;
use zmesh_testkit::shim::Shim;

use crate::lifecycle::replace;
use crate::scene::{Needs, Scene, Tries, rounds};

/// What a slow disk may cost: the leader, and whoever asks it then.
const ELECTIONS_MAX: u64 = 3;
const UNKNOWN_MAX: u64 = 50;

async fn scene(name: &'static str) -> Scene {
    Scene::start(name, Needs { shims: true, ..Needs::default() }).await
}

/// A leader that needs 50 ms for each sync slows down who writes or is replaced, and that is all:
/// there is no series of elections, few are left without an answer, and the rest of the process
/// goes on.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: a long scenario at full load"]
async fn slow_disk_slows_down() {
    let scene = scene("slow-disk").await;
    let mut tries = Tries::new("elections or unknown outcomes without end");
    for _ in 0..rounds(1) {
        let is_calm = async || {
            let (leader, term, before) =
                (scene.leader().await, scene.term().await, scene.load.oracle.counts());
            scene.shims[leader].slow_syncs(ms(50));
            scene.goes_on("the leader's disk is slow").await;
            let echo = scene.echo(leader).await;
            scene.shims[leader].slow_syncs(ms(0));
            scene.goes_on("it is quick again").await;
            let elections = scene.term().await - term;
            let unknown = scene.load.oracle.counts().unknown - before.unknown;
            eprintln!("a slow disk: {elections} elections, {unknown} unknown, echo {echo:?}");
            elections <= ELECTIONS_MAX && unknown <= UNKNOWN_MAX && echo < ms(10)
        };
        tries.cost_nothing(is_calm).await;
    }
    scene.end().await;
}

/// All computers lose power at once, and with it every write that was not synced.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: a long scenario at full load"]
async fn nothing_acknowledged_is_lost_when_all_lose_what_is_not_synced() {
    let mut scene = scene("unsynced").await;
    for shim in &scene.shims {
        shim.begin_journal();
        // Otherwise most writes are synced by the time that anybody is killed.
        shim.slow_syncs(ms(10));
    }
    let mut lost = 0;
    for round in 0..rounds(2) {
        scene.goes_on(&format!("round {round}")).await;
        for number in scene.all() {
            scene.cluster.kill(number).await;
        }
        for number in scene.all() {
            lost += scene.shims[number].lose_unsynced();
            scene.cluster.spawn(number).await;
        }
    }
    scene.goes_on("all are back").await;
    eprintln!("{lost} writes that were not synced were taken back");
    assert!(lost > 0, "no write was under way when the power went");
    scene.end().await;
}

/// The row above can fail: without syncs, what was acknowledged is lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_writes_are_lost_without_syncs() {
    let mut cluster = Processes::describe(1, &["--log-groups", "0", "--sync", "never"]);
    let shim = Shim::new(cluster.data_dir(0).with_extension("shim"));
    cluster.set_environment(0, shim.environment());
    cluster.spawn(0).await;
    let client = cluster.client("client", 0).await;
    let kv = Kv::new(&client).with_timeout(ms(20_000));
    // The entry by which members agree on a level is synced, and so is all before it.
    let agreed = async {
        while kv.client().agreed_level() < FEATURE_LEVEL {
            tokio::time::sleep(ms(5)).await;
        }
    };
    tokio::time::timeout(ms(20_000), agreed).await.expect("it understands all of it");
    shim.begin_journal();
    kv.set("key", "value").await.unwrap();
    cluster.kill(0).await;
    assert!(shim.lose_unsynced() > 0);
    cluster.spawn(0).await;
    assert_eq!(kv.get("key").await.unwrap(), None);
}

/// Each file of a follower has one wrong bit, or an end that is too early: it refuses, repairs, or
/// has not needed it, and the others lose nothing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: a long scenario at full load"]
async fn damaged_files_of_one_member_cost_nothing() {
    let mut scene = scene("damaged").await;
    for round in 0..rounds(2) {
        let victim = scene.after(scene.leader().await);
        scene.goes_on("before").await;
        scene.cluster.kill(victim).await;
        let dir = scene.cluster.data_dir(victim);
        let mut damaged = 0;
        for service in ["kv", "log0"] {
            damaged += damage_all(&dir.join(service), &mut scene.rng, round > 0);
        }
        assert!(damaged >= 4, "{damaged} files");
        match scene.cluster.try_spawn(victim).await {
            Err((code, said)) => {
                assert_eq!(code, Some(5), "{said}");
                scene.goes_on(&format!("{victim} has refused {damaged} files")).await;
            }
            Ok(()) => {
                // A log that ends too early can be one whose last write was torn.
                assert!(round > 0, "wrong bits were taken for right ones");
                scene.goes_on(&format!("{victim} runs with {damaged} damaged files")).await;
                scene.cluster.kill(victim).await;
            }
        }
        replace(&mut scene, victim).await;
        scene.goes_on("it votes again").await;
    }
    scene.end().await;
}

/// Turns over a bit of every file that has something in it, or `cuts` some of them short; returns
/// how many there were.
fn damage_all(dir: &Path, rng: &mut fastrand::Rng, cuts: bool) -> usize {
    let mut damaged = 0;
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let mut bytes = std::fs::read(&path).unwrap();
        // Files are longer than what is in them.
        let Some(last) = bytes.iter().rposition(|byte| *byte != 0) else { continue };
        let at = rng.usize(..=last);
        let file = std::fs::File::options().write(true).open(&path).unwrap();
        if cuts && rng.u8(..4) == 0 {
            file.set_len(at as u64).unwrap();
        } else {
            bytes[at] ^= 1 << rng.u8(..8);
            file.write_all_at(&bytes[at..=at], at as u64).unwrap();
        }
        damaged += 1;
    }
    damaged
}

/// Hours and days, there and back: nothing is decided by the clock on the wall.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: a long scenario at full load"]
async fn steps_of_the_clock_change_nothing() {
    step_clocks("clocks", false).await;
}

/// The same with libzmq, which has timers of its own.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: a long scenario at full load"]
async fn steps_of_the_clock_change_nothing_with_libzmq() {
    step_clocks("clocks-libzmq", true).await;
}

async fn step_clocks(name: &'static str, libzmq: bool) {
    let scene = Scene::start(name, Needs { shims: true, libzmq, ..Needs::default() }).await;
    let mut tries = Tries::new("an operation was lost");
    for _ in 0..rounds(1) {
        let steps = async || {
            let before = scene.load.oracle.counts();
            for seconds in [3_600, -3_600, 86_400, -86_400, 0] {
                for (number, shim) in scene.shims.iter().enumerate() {
                    shim.step_clock(if number == 0 { -seconds } else { seconds });
                }
                scene.goes_on(&format!("clocks are wrong by {seconds} s")).await;
            }
            scene.load.oracle.counts().unknown == before.unknown
        };
        tries.cost_nothing(steps).await;
    }
    scene.end().await;
}

/// A file system of limited size, as long as this is not dropped.
pub(crate) struct SmallDisk(PathBuf);

impl SmallDisk {
    /// None where that is not allowed.
    pub(crate) fn mount(dir: PathBuf, size: &str) -> Option<Self> {
        std::fs::create_dir_all(&dir).unwrap();
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", &format!("size={size}"), "none"]).arg(&dir);
        let mounted = mount.stderr(Stdio::null()).status().is_ok_and(|status| status.success());
        mounted.then_some(Self(dir))
    }

    /// Takes all the space that is left.
    pub(crate) fn fill(&self) {
        let ballast = std::fs::File::create(self.0.join("ballast")).unwrap();
        let mut at = 0;
        while ballast.write_all_at(&[1; 65_536], at).is_ok() {
            at += 65_536;
        }
    }

    pub(crate) fn make_room(&self) {
        std::fs::remove_file(self.0.join("ballast")).unwrap();
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        drop(Command::new("umount").arg("--lazy").arg(&self.0).status());
    }
}

/// Far more large writes than all files together can take.
const WRITES_MAX: usize = 2_000;

/// All disks are full: writes are refused and say why, reads are served, and when there is room
/// again everything goes on without a restart.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: needs root and mount"]
async fn full_disks_refuse_writes_until_there_is_room() {
    let needs = Needs { disk: Some("256m"), ..Needs::default() };
    let scene = Scene::start("full-disk", needs).await;
    if scene.disks.is_empty() {
        eprintln!("left out: nobody may mount a file system here");
        return;
    }
    let kv = Kv::new(&scene.load.nodes[0]).with_timeout(ms(3_000));
    let large = vec![7; 256 << 10];
    kv.set("large", large.clone()).await.unwrap();
    scene.disks.iter().for_each(SmallDisk::fill);
    scene.load.say("all disks are full");
    let mut refused = None;
    for _ in 0..WRITES_MAX {
        match kv.set("large", large.clone()).await {
            Err(error) if error.code() == ErrorCode::NoSpace => {
                refused = Some(error);
                break;
            }
            Ok(_) | Err(_) => {}
        }
    }
    let refused = refused.expect("a write that no disk can take");
    assert_eq!(refused.effect(), Effect::None, "{refused}");
    assert_eq!(kv.get("large").await.unwrap().unwrap().value.len(), large.len());
    scene.disks.iter().for_each(SmallDisk::make_room);
    scene.goes_on("there is room again").await;
    scene.end().await;
}
