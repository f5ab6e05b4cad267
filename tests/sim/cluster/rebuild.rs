//! The cluster is lost, and another one takes its place while its clients go on.
//!
//! Whoever does that stops all processes first, so from one moment on every answer has to be of the
//! new cluster. As long as he has not put everything back, clients do not reach it.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use zmesh::Node;
use zmesh::dump::{Export, Import, ImportError, Reader};
use zmesh::kv::{self, Entry, KeyRange, Kv, KvMachine};
use zmesh::log::LogMachine;
use zmesh::replica::{Recovered, Sessions, recover, verify};
use zmesh::wal::{Disk, MemoryDisk};
use zmesh_testkit::ending::SERVICES;
use zmesh_testkit::plan::{Rebuild, ms};

use crate::cluster::world::World;

const RECOVERED_DIR: &str = "/recovered";

/// Ends the present cluster, and begins another one in this way, or with nothing if it cannot be done.
pub(crate) fn rebuild(world: &mut World, kind: Rebuild) -> Result<(), String> {
    world.site.trace.line(format_args!("the cluster is lost: {kind:?}"));
    match kind {
        Rebuild::Anew => begin_anew(world, None),
        Rebuild::Recovered => {
            stop_all(world);
            match recover_best(world) {
                Some(number) => go_on_with(world, number),
                None => begin_anew(world, None),
            }
        }
        Rebuild::Restored => {
            let dump = dump(world)?;
            begin_anew(world, dump)
        }
    }
}

/// Stops all processes. What is told of from here on is told of another cluster.
fn stop_all(world: &mut World) {
    for computer in &mut world.computers {
        computer.kill();
        computer.restart_at = None;
        computer.frozen_until = world.now;
        computer.disk.heal();
        computer.disk.set_capacity(None);
        computer.copy = None;
    }
    // Whoever joined the former cluster is no member of the next.
    let joiner = world.site.plan.computers;
    world.computers[joiner].disk = MemoryDisk::new();
    world.leaders.clear();
    world.site.oracle.begin_cluster();
    world.report.rebuilt += 1;
}

/// Empties all directories, and has the processes begin a cluster that gets what a dump has.
fn begin_anew(world: &mut World, dump: Option<Vec<u8>>) -> Result<(), String> {
    stop_all(world);
    for number in 0..world.site.plan.computers {
        let computer = &mut world.computers[number];
        computer.disk = MemoryDisk::new();
        (computer.joins, computer.spoilt) = (false, false);
        computer.restart_at = Some(world.now + ms(world.rng.u64(10..1_500)));
    }
    let Some(dump) = dump else { return Ok(()) };
    let found = world.operate(0, "the dump is put back", move |node, kv| async move {
        while let Err(error) = restore(&node, &dump).await {
            tracing::warn!(%error, "the dump is put back once more");
        }
        everything(kv).await
    })?;
    world.site.oracle.begins_with(&found);
    Ok(())
}

/// Everything that is stored; none if it is not answered in time.
fn dump(world: &mut World) -> Result<Option<Vec<u8>>, String> {
    let export = Export::new(&world.clients.nodes[0], "whole");
    let task = world.clients.spawn(async move {
        let mut dump = Vec::new();
        let nobody = &mut |_: &str, _, _| {};
        let written = tokio::time::timeout(ms(3_000), export.write(&mut dump, nobody)).await;
        matches!(written, Ok(Ok(_))).then_some(dump)
    });
    world.finish_task(task, "a dump")
}

async fn restore(node: &Node, dump: &[u8]) -> Result<(), ImportError> {
    let counts = Reader::new(dump)?.check(&mut |_| {})?;
    let mut import = Import::new(node).merge();
    import.run(Reader::new(dump)?, counts, &mut |_, _, _| {}).await
}

async fn everything(kv: Kv) -> Vec<Entry> {
    loop {
        if let Ok(page) = kv.list(KeyRange::all()).await {
            break page.entries;
        }
    }
}

/// Makes another cluster of the directory that has most, and says whose it is.
fn recover_best(world: &mut World) -> Option<usize> {
    let members = (0..world.site.plan.computers).filter(|it| !world.computers[*it].spoilt);
    let last = |number: usize, service: &str| {
        let disk: Arc<dyn Disk> = Arc::new(world.computers[number].disk.clone());
        let report = verify(&disk, &world.computers[number].data_dir.join(service)).ok()?;
        report.sound.then_some((report.last_term, report.last_index))
    };
    let best = members.max_by_key(|number| SERVICES.map(|service| last(*number, service)))?;
    for service in SERVICES {
        let raft_id = world.rng.u64(1..);
        let recovered = recover_service(world, best, service, raft_id)?;
        world.site.trace.line(format_args!("{service} of {best} begins anew: {recovered:?}"));
    }
    Some(best)
}

fn recover_service(world: &World, number: usize, service: &str, raft_id: u64) -> Option<Recovered> {
    let disk: Arc<dyn Disk> = Arc::new(world.computers[number].disk.clone());
    let from = world.computers[number].data_dir.join(service);
    let to = Path::new(RECOVERED_DIR).join(service);
    let (dirs, wal) = ((from.as_path(), to.as_path()), world.site.plan.wal);
    let recovered = match service {
        kv::SERVICE => recover(&disk, dirs, wal, raft_id, Sessions::new(KvMachine::new())),
        _ => recover(&disk, dirs, wal, raft_id, Sessions::new(LogMachine::new())),
    };
    recovered.ok()
}

/// Starts a recovered member alone. The others have their old directories and come back later.
fn go_on_with(world: &mut World, number: usize) -> Result<(), String> {
    for other in 0..world.site.plan.computers {
        let is_other = other != number;
        let computer = &mut world.computers[other];
        (computer.spoilt, computer.is_superseded) = (is_other, is_other);
    }
    // Nothing more may happen to the files of the only one that is left.
    world.site.plan.victim = (number + 1) % world.site.plan.computers;
    world.computers[number].data_dir = PathBuf::from(RECOVERED_DIR);
    world.start(number);
    let found = world.operate(number, "the recovered store is read", |_, kv| everything(kv))?;
    world.site.oracle.begins_with(&found);
    world.site.oracle.keeps_deliveries();
    Ok(())
}
