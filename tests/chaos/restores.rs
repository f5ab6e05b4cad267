//! Processes that are killed while their disks are full, and clusters that are lost and come back from
//! a dump.

use std::path::{Path, PathBuf};

use tokio::process::Command;
use zmesh_testkit::processes::Processes;

use crate::scene::{Needs, Scene, rounds};

/// Kills before the cluster is lost.
const KILLS: u64 = 25;

/// Whatever was acknowledged is there after each kill, and what a dump has is in the next cluster.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: needs root and mount"]
async fn kills_with_full_disks_and_restores_lose_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let (mut left, mut dump) = (rounds(4), None);
    // Once anew at least, however few kills there are.
    let kills = left.div_ceil(2).min(KILLS);
    let mut number = 0;
    while left > 0 {
        let needs = Needs { disk: Some("256m"), ..Needs::default() };
        let mut scene = Scene::start_from("restores", needs, dump.as_deref()).await;
        for _ in 0..kills.min(left) {
            kill_with_full_disk(&mut scene).await;
        }
        left = left.saturating_sub(kills);
        number += 1;
        let Scene { load, cluster, disks, .. } = scene;
        load.end().await;
        dump = Some(write_dump(&cluster, dir.path().join(format!("{number}.dump"))).await);
        drop((cluster, disks));
    }
}

/// Kills somebody whose disk is full, and starts it before or after there is room.
async fn kill_with_full_disk(scene: &mut Scene) {
    let leader = scene.leader().await;
    let victim = if scene.rng.bool() { leader } else { scene.after(leader) };
    // Where nobody may mount a file system there is only the kill.
    scene.disks.get(victim).inspect(|disk| disk.fill());
    scene.goes_on(&format!("the disk of {victim} is full, and {leader} leads")).await;
    scene.cluster.kill(victim).await;
    scene.goes_on("it was killed").await;
    let has_started = scene.rng.bool() && scene.cluster.try_spawn(victim).await.is_ok();
    scene.disks.get(victim).inspect(|disk| disk.make_room());
    if !has_started {
        scene.cluster.spawn(victim).await;
    }
    scene.goes_on("it is back").await;
}

/// Has everything written to a file that is not there.
async fn write_dump(cluster: &Processes, file: PathBuf) -> PathBuf {
    run(cluster, "dump", &file).await;
    file
}

/// Fills an empty cluster from a dump, and compares what another dump of it has.
pub(crate) async fn restore(cluster: &Processes, dump: &Path) {
    run(cluster, "restore", dump).await;
    let again = write_dump(cluster, dump.with_extension("again")).await;
    let content = |file: &Path| {
        let text = std::fs::read_to_string(file).unwrap();
        let lines: Vec<String> = text.lines().map(str::to_owned).collect();
        // The first and the last are about the dump itself.
        lines[1..lines.len() - 1].to_vec()
    };
    assert!(content(dump) == content(&again), "{} differs from its restore", dump.display());
}

async fn run(cluster: &Processes, command: &str, file: &Path) {
    let mut zmesh = Command::new(env!("CARGO_BIN_EXE_zmesh"));
    zmesh.arg(command).arg(file).args(["--connect", &cluster.address(0).to_string()]);
    let output = zmesh.output().await.unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command}: {:?}: {said}", output.status);
}
