//! Processes that are killed while their disks are full, and lost clusters that are restored from a
//! dump.

use std::path::{Path, PathBuf};

use zmesh_testkit::processes::Processes;

use crate::scenario::{Requirements, Scenario, rounds};

/// The number of kills before the cluster is lost.
const KILLS: u64 = 25;

/// Acknowledged writes survive each kill, and the next cluster has the contents of the dump.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: needs root and mount"]
async fn kills_with_full_disks_and_restores_lose_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let mut left = rounds(4);
    let mut dump = None;
    // Restore at least once, however few kills there are.
    let kills = left.div_ceil(2).min(KILLS);
    let mut number = 0;
    while left > 0 {
        let requirements = Requirements { disk: Some("256m"), ..Requirements::default() };
        let mut scenario = Scenario::start_from("restores", requirements, dump.as_deref()).await;
        for _ in 0..kills.min(left) {
            kill_with_full_disk(&mut scenario).await;
        }
        left = left.saturating_sub(kills);
        number += 1;
        let Scenario { load, cluster, disks, .. } = scenario;
        load.end().await;
        dump = Some(write_dump(&cluster, dir.path().join(format!("{number}.dump"))).await);
        drop((cluster, disks));
    }
}

/// Kills a member whose disk is full, and restarts it before or after space is freed.
async fn kill_with_full_disk(scenario: &mut Scenario) {
    let leader = scenario.leader().await;
    let victim = if scenario.rng.bool() { leader } else { scenario.after(leader) };
    // If mounting is not permitted, there are no small disks and only the kill happens.
    scenario.disks.get(victim).inspect(|disk| disk.fill());
    scenario.wait_for_progress(&format!("the disk of {victim} is full, and {leader} leads")).await;
    scenario.cluster.kill(victim).await;
    scenario.wait_for_progress("the member was killed").await;
    let has_started = scenario.rng.bool() && scenario.cluster.try_spawn(victim).await.is_ok();
    scenario.disks.get(victim).inspect(|disk| disk.free_space());
    if !has_started {
        scenario.cluster.spawn(victim).await;
    }
    scenario.wait_for_progress("the member restarted").await;
}

/// Dumps the cluster to a new file.
async fn write_dump(cluster: &Processes, file: PathBuf) -> PathBuf {
    run(cluster, "dump", &file).await;
    file
}

/// Restores a dump into an empty cluster, and checks that a second dump is identical.
pub(crate) async fn restore(cluster: &Processes, dump: &Path) {
    run(cluster, "restore", dump).await;
    let again = write_dump(cluster, dump.with_extension("again")).await;
    let content = |file: &Path| {
        let text = std::fs::read_to_string(file).unwrap();
        // A restored topic has one more ancestor than its source.
        let comparable = |line| {
            let mut line: serde_json::Value = serde_json::from_str(line).unwrap();
            without_ancestry(&mut line);
            line
        };
        let lines = Vec::from_iter(text.lines().map(comparable));
        // The first and last lines are metadata.
        lines[1..lines.len() - 1].to_vec()
    };
    assert!(content(dump) == content(&again), "{} differs from its restore", dump.display());
}

async fn run(cluster: &Processes, command: &str, file: &Path) {
    let mut zmesh = zmesh_testkit::async_command(zmesh_testkit::binary());
    zmesh.arg(command).arg(file).args(["--connect", &cluster.address(0).to_string()]);
    let output = zmesh.output().await.unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command}: {:?}: {stderr}", output.status);
}

fn without_ancestry(value: &mut serde_json::Value) {
    if let Some(fields) = value.as_object_mut() {
        fields.remove("ancestry");
        fields.values_mut().for_each(without_ancestry);
    }
}
