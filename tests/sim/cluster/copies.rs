//! A member whose files come from an older copy.
//!
//! It has confirmed more than it has, so it must not vote as itself. The error texts and the README say
//! what to do: have it take its place again by itself, as `zmesh repair --rejoin --even-if-sound` does.

use std::io;
use std::path::Path;
use std::sync::Arc;

use zmesh::replica::{may_rejoin, prepare_rejoin};
use zmesh::wal::{Disk, MemoryDisk, OpenMode};
use zmesh_testkit::ending::SERVICES;
use zmesh_testkit::plan::Mutant;

use crate::cluster::nemesis::restart;
use crate::cluster::world::World;

/// Copies the files of a computer; the next time they are replaced by the copy.
pub(crate) fn copy_or_restore(world: &mut World, number: usize) {
    let computer = &mut world.computers[number];
    if computer.spoilt {
        return;
    }
    computer.kill();
    match computer.copy.take() {
        None => {
            let copy = copy(&computer.disk, &computer.data_dir);
            computer.copy = Some(copy.expect("a disk in memory that is not full"));
        }
        Some(copy) => {
            world.site.trace.line("its files are those of a copy");
            if world.site.plan.mutant == Some(Mutant::CopyVotes) {
                computer.disk = copy;
                return restart(world, number);
            }
            let dir = computer.data_dir.clone();
            computer.data_dir = dir.join("again");
            let disk: Arc<dyn Disk> = Arc::new(copy.clone());
            let names_itself = |service| may_rejoin(&disk, &dir.join(service));
            if !SERVICES.into_iter().all(names_itself) {
                // It begins with nothing: where the cluster has begun as well, it has to be replaced.
                computer.disk = MemoryDisk::new();
                restart(world, number);
                world.computers[number].spoilt = true;
                return;
            }
            for service in SERVICES {
                let (from, to) = (dir.join(service), computer.data_dir.join(service));
                prepare_rejoin(&disk, (&from, &to)).expect("a disk in memory that is not full");
            }
            computer.disk = copy;
        }
    }
    restart(world, number);
}

/// Of three computers, the first goes back in time. The second is cut off until then, and the third from then on:
/// the two that hear each other both lack what was written meanwhile.
pub(crate) fn among_laggards(world: &mut World) {
    let alone = if world.computers[0].copy.is_none() { 1 } else { 2 };
    copy_or_restore(world, 0);
    let others = (0..3).filter(|other| *other != alone);
    world.cuts = others.flat_map(|other| [(alone, other), (other, alone)]).collect();
    world.site.network.heal();
    world.apply_cuts();
}

/// What a computer has in its directory and in those of its replicas.
fn copy(disk: &MemoryDisk, dir: &Path) -> io::Result<MemoryDisk> {
    let copy = MemoryDisk::new();
    let dirs = SERVICES.map(|service| dir.join(service));
    for dir in dirs.iter().map(|dir| dir.as_path()).chain([dir]) {
        copy.create_dir(dir)?;
        for path in disk.list(dir).unwrap_or_default() {
            let Some(bytes) = disk.contents(&path) else { continue };
            let file = copy.open(&path, OpenMode::CreateNew)?;
            file.write_at(&bytes, 0)?;
            file.sync_data()?;
        }
        copy.sync_dir(dir)?;
    }
    Ok(copy)
}
