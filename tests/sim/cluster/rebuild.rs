//! Loss of the whole cluster, which is rebuilt while its clients keep running.
//!
//! The operator stops all processes first, so every later response must come from the new cluster.
//! Clients cannot reach that cluster until its data is restored.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use zmesh::Node;
use zmesh::dump::{Export, Import, ImportError, Reader};
use zmesh::kv::{self, Entry, KeyRange, Kv, KvMachine};
use zmesh_log::LogMachine;
use zmesh_replica::{Recovered, Sessions, recover, verify};
use zmesh_storage::wal::{Disk, MemoryDisk};
use zmesh_testkit::final_state::SERVICES;
use zmesh_testkit::plan::{Rebuild, ms};

use crate::cluster::world::World;

const RECOVERED_DIR: &str = "/recovered";

/// Replaces the current cluster as `kind` specifies, or with an empty cluster if that is
/// impossible.
pub(crate) fn rebuild(world: &mut World, kind: Rebuild) -> Result<(), String> {
    world.site.trace.line(format_args!("the cluster is lost: {kind:?}"));
    match kind {
        Rebuild::Empty => start_fresh(world, None),
        Rebuild::Recovered => {
            stop_all(world);
            match recover_best(world) {
                Some(number) => continue_with(world, number),
                None => start_fresh(world, None),
            }
        }
        Rebuild::Restored => {
            let dump = dump(world)?;
            start_fresh(world, dump)
        }
    }
}

/// Stops all processes. The oracle attributes later results to a new cluster.
fn stop_all(world: &mut World) {
    for computer in &mut world.computers {
        computer.kill();
        computer.restart_at = None;
        computer.frozen_until = world.now;
        computer.disk.heal();
        computer.disk.set_capacity(None);
        computer.copy = None;
    }
    // The node that joined the old cluster is not a member of the new one.
    let joiner = world.site.plan.computers;
    world.computers[joiner].disk = MemoryDisk::new();
    world.leaders.clear();
    world.site.oracle.begin_cluster();
    world.report.rebuilt += 1;
}

/// Wipes all data directories, starts a new cluster, and restores `dump` into it.
fn start_fresh(world: &mut World, dump: Option<Vec<u8>>) -> Result<(), String> {
    stop_all(world);
    for number in 0..world.site.plan.computers {
        let computer = &mut world.computers[number];
        computer.disk = MemoryDisk::new();
        computer.joins = false;
        computer.needs_repair = false;
        computer.restart_at = Some(world.now + ms(world.rng.u64(10..1_500)));
    }
    let Some(dump) = dump else { return Ok(()) };
    advance_clocks(world);
    let found = world.operate(0, "the dump is restored", move |node, kv| async move {
        while let Err(error) = restore(&node, &dump).await {
            tracing::warn!(%error, "retrying the restore");
        }
        all_entries(kv).await
    })?;
    world.site.oracle.set_initial_state(&found);
    world.site.oracle.keeps_deliveries();
    Ok(())
}

/// A dump has the due times of retries by the old cluster's clock. Most clocks may be wrong by hours,
/// so all are set to the latest. Otherwise, those retries could outlast the run.
fn advance_clocks(world: &mut World) {
    let latest = world.computers.iter().map(|it| it.clock_peak_ms).max().unwrap_or(0);
    for computer in &mut world.computers {
        computer.jump_clock(latest - computer.clock_offset_ms);
    }
}

/// Dumps all data. Returns `None` if the dump fails or times out.
fn dump(world: &mut World) -> Result<Option<Vec<u8>>, String> {
    let export = Export::new(&world.clients.nodes[0], "whole");
    let task = world.clients.spawn(async move {
        let mut dump = Vec::new();
        let no_progress = &mut |_: &str, _, _| {};
        let written = tokio::time::timeout(ms(3_000), export.write(&mut dump, no_progress)).await;
        matches!(written, Ok(Ok(_))).then_some(dump)
    });
    world.finish_task(task, "a dump")
}

async fn restore(node: &Node, dump: &[u8]) -> Result<(), ImportError> {
    let counts = Reader::new(dump)?.check(&mut |_| {})?;
    let mut import = Import::new(node).merge();
    import.run(Reader::new(dump)?, counts, &mut |_, _, _| {}).await
}

async fn all_entries(kv: Kv) -> Vec<Entry> {
    loop {
        if let Ok(page) = kv.list(KeyRange::all()).await {
            break page.entries;
        }
    }
}

/// Force-recovers a cluster from the most up-to-date data directory, and returns its computer.
fn recover_best(world: &mut World) -> Option<usize> {
    let members = (0..world.site.plan.computers).filter(|it| !world.computers[*it].needs_repair);
    let last = |number: usize, service: &str| {
        let disk: Arc<dyn Disk> = Arc::new(world.computers[number].disk.clone());
        let report = verify(&disk, &world.computers[number].data_dir.join(service)).ok()?;
        report.sound.then_some((report.last_term, report.last_index))
    };
    let best = members.max_by_key(|number| SERVICES.map(|service| last(*number, service)))?;
    for service in SERVICES {
        let raft_id = world.rng.u64(1..);
        let recovered = recover_service(world, best, service, raft_id)?;
        world.site.trace.line(format_args!("{service} of {best} is recovered: {recovered:?}"));
    }
    Some(best)
}

fn recover_service(world: &World, number: usize, service: &str, raft_id: u64) -> Option<Recovered> {
    let disk: Arc<dyn Disk> = Arc::new(world.computers[number].disk.clone());
    let from = world.computers[number].data_dir.join(service);
    let to = Path::new(RECOVERED_DIR).join(service);
    let wal = world.site.plan.wal;
    let recovered = match service {
        kv::SERVICE => recover(&disk, &from, &to, wal, raft_id, Sessions::new(KvMachine::new())),
        _ => recover(&disk, &from, &to, wal, raft_id, Sessions::new(LogMachine::new())),
    };
    recovered.ok()
}

/// Starts only the recovered member. The others keep their old directories and return later.
fn continue_with(world: &mut World, number: usize) -> Result<(), String> {
    for other in 0..world.site.plan.computers {
        let is_other = other != number;
        let computer = &mut world.computers[other];
        computer.needs_repair = is_other;
        computer.is_superseded = is_other;
    }
    // The files of the only remaining member must not be damaged.
    world.site.plan.victim = (number + 1) % world.site.plan.computers;
    world.computers[number].data_dir = PathBuf::from(RECOVERED_DIR);
    world.start(number);
    let found = world.operate(number, "the recovered store is read", |_, kv| all_entries(kv))?;
    world.site.oracle.set_initial_state(&found);
    world.site.oracle.keeps_deliveries();
    Ok(())
}
