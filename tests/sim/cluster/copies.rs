//! A member whose files are restored from an older copy.
//!
//! It has acknowledged entries that it no longer has, so it must not vote under its old identity.
//! The simulation follows the advice of the error messages and the documentation: the member
//! rejoins, as with `zmesh repair --rejoin --even-if-sound`.

use std::io;
use std::path::Path;
use std::sync::Arc;

use zmesh_replica::{may_rejoin, prepare_rejoin};
use zmesh_storage::wal::{Disk, MemoryDisk, OpenMode};
use zmesh_testkit::final_state::SERVICES;
use zmesh_testkit::plan::Mutant;

use crate::cluster::nemesis::restart;
use crate::cluster::world::World;

/// Copies the files of a computer. The next call replaces its files with that copy.
pub(crate) fn copy_or_restore(world: &mut World, number: usize) {
    let computer = &mut world.computers[number];
    if computer.needs_repair {
        return;
    }
    computer.kill();
    match computer.copy.take() {
        None => {
            let copy = copy(&computer.disk, &computer.data_dir);
            computer.copy = Some(copy.expect("the in-memory disk has free space"));
        }
        Some(copy) => {
            world.site.trace.line("its files are restored from the copy");
            if world.site.plan.mutant == Some(Mutant::CopyVotes) {
                computer.disk = copy;
                return restart(world, number);
            }
            let dir = computer.data_dir.clone();
            computer.data_dir = dir.join("again");
            let disk: Arc<dyn Disk> = Arc::new(copy.clone());
            let can_rejoin = |service| may_rejoin(&disk, &dir.join(service));
            if !SERVICES.into_iter().all(can_rejoin) {
                // It starts empty, and must be replaced if the cluster has already formed.
                computer.disk = MemoryDisk::new();
                restart(world, number);
                world.computers[number].needs_repair = true;
                return;
            }
            for service in SERVICES {
                let from = dir.join(service);
                let to = computer.data_dir.join(service);
                prepare_rejoin(&disk, &from, &to).expect("the in-memory disk has free space");
            }
            computer.disk = copy;
        }
    }
    restart(world, number);
}

/// Rolls back the first of three computers. The second is isolated until then and the third
/// afterwards, so the two connected members both lack the writes made in between.
pub(crate) fn among_laggards(world: &mut World) {
    let isolated = if world.computers[0].copy.is_none() { 1 } else { 2 };
    copy_or_restore(world, 0);
    let others = (0..3).filter(|other| *other != isolated);
    world.cuts = others.flat_map(|other| [(isolated, other), (other, isolated)]).collect();
    world.site.network.heal();
    world.apply_cuts();
}

/// Copies a computer's data directory and the directories of its replicas.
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
