//! Fault injection: starts random faults, which may overlap, and ends them later.

use std::time::Duration;

use zmesh::NodeId;
use zmesh::replica::{Admin, SyncMode};
use zmesh::transport::memory::Faults;
use zmesh_base::Time;
use zmesh_storage::wal::{Disk, Fault, Keep, Operation};
use zmesh_testkit::final_state::SERVICES;
use zmesh_testkit::plan::{Kind, ms};

use crate::cluster::copies;
use crate::cluster::world::World;

pub(crate) struct Nemesis {
    next: Time,
    /// The active faults and their end times.
    ends: Vec<(Time, End)>,
}

#[derive(Clone, Copy, Debug)]
enum End {
    Cuts,
    /// A flapping link, and the number of remaining state changes.
    Flaps((usize, usize), u8),
    Full(usize),
    Slow(usize),
    DegradedNetwork,
}

impl Nemesis {
    pub(crate) fn new() -> Self {
        // Most runs elect their first leaders before the first fault.
        Self { next: Time::from_start(ms(600)), ends: Vec::new() }
    }

    /// Starts and ends the faults that are due.
    pub(crate) fn act(&mut self, world: &mut World) {
        while let Some(at) = self.ends.iter().position(|(when, _)| *when <= world.now) {
            let (_, end) = self.ends.swap_remove(at);
            self.end(world, end);
        }
        if world.now < self.next || world.site.plan.kinds.is_empty() {
            return;
        }
        self.next = world.now + world.rng.u32(..1_000) * world.site.plan.fault_interval_max / 1_000;
        let kinds = &world.site.plan.kinds;
        let kind = kinds[world.rng.usize(..kinds.len())];
        world.report.faults += 1;
        self.begin(world, kind);
    }

    fn begin(&mut self, world: &mut World, kind: Kind) {
        let mut one = world.rng.usize(..world.site.plan.computers);
        if matches!(kind, Kind::SlowDisk | Kind::DiskFull | Kind::ClockJump) && world.rng.bool() {
            // Prefer the leader, whose disk and clock affect all clients.
            one = world.leader().unwrap_or(one);
        }
        let id = world.computers[one].id.clone();
        world.site.trace.line(format_args!("{kind:?}, {id}"));
        match kind {
            Kind::Kill => kill(world, one),
            Kind::Stop => world.computers[one].stop(),
            Kind::PowerCut => cut_power(world, one),
            Kind::Blackout => (0..world.computers.len()).for_each(|one| cut_power(world, one)),
            Kind::Pause => {
                let pause = ms(world.rng.u64(5..2_500));
                world.computers[one].frozen_until = world.now + pause;
            }
            Kind::Partition => self.cut(world, one),
            Kind::DegradedNetwork => self.degrade_network(world),
            Kind::SlowDisk => {
                let sync = Duration::from_micros(world.rng.u64(200..60_000));
                world.computers[one].slowness.set(sync);
                self.ends.push((later(world, 1_500), End::Slow(one)));
            }
            Kind::DiskError => fail(world, one, Fault::Broken),
            Kind::DiskFull => {
                world.site.oracle.disk_is_full();
                let free_bytes = world.rng.u64(..40_000);
                let used = used(world, one);
                world.computers[one].disk.set_capacity(Some(used + free_bytes));
                self.ends.push((later(world, 2_000), End::Full(one)));
            }
            Kind::Members => change_members(world, &id),
            Kind::ClockJump => jump(world, one),
            Kind::FlippedBit | Kind::Wiped => {
                damage_files(world, world.site.plan.victim, kind);
            }
            Kind::OldCopy => copies::copy_or_restore(world, world.site.plan.victim),
            Kind::OldCopyAmongLaggards => copies::among_laggards(world),
        }
    }

    fn end(&mut self, world: &mut World, end: End) {
        world.site.trace.line(format_args!("end of {end:?}"));
        match end {
            End::Cuts => {
                world.cuts.clear();
                world.site.network.heal();
            }
            End::Flaps(line, left) => self.flap(world, line, left),
            End::Full(one) => world.computers[one].disk.set_capacity(None),
            End::Slow(one) => world.computers[one].slowness.set(Duration::ZERO),
            End::DegradedNetwork => world.site.network.set_faults(world.site.plan.normal_network),
        }
    }

    /// Toggles a link between cut and connected. The last step leaves it connected.
    fn flap(&mut self, world: &mut World, line: (usize, usize), left: u8) {
        if world.cuts.remove(&line) || left == 0 {
            world.site.network.heal();
        } else {
            world.cuts.insert(line);
        }
        world.apply_cuts();
        if left > 0 {
            self.ends.push((later(world, 200), End::Flaps(line, left - 1)));
        }
    }

    /// Partitions the network in one of several patterns.
    fn cut(&mut self, world: &mut World, one: usize) {
        let servers = world.site.plan.computers;
        let all = world.computers.len() + world.clients.nodes.len();
        let other = (one + world.rng.usize(1..servers)) % servers;
        let half = |number: usize| number.is_multiple_of(2);
        let all_pairs = (0..all).flat_map(|from| (0..all).map(move |to| (from, to)));
        let between_servers = |(from, to): &(usize, usize)| *from < servers && *to < servers;
        let cuts: Vec<(usize, usize)> = match world.rng.u8(..7) {
            // One link, in one direction.
            0 => vec![(one, other)],
            // One link, in both directions.
            1 => vec![(one, other), (other, one)],
            // One computer is isolated from the other computers, but not from clients.
            2 => all_pairs
                .filter(between_servers)
                .filter(|(a, b)| (*a == one) != (*b == one))
                .collect(),
            // One computer is fully isolated.
            3 => all_pairs.filter(|(a, b)| (*a == one) != (*b == one)).collect(),
            // One computer can send to the others, but receives nothing from them.
            4 => {
                all_pairs.filter(between_servers).filter(|(a, b)| *a != one && *b == one).collect()
            }
            // One flapping link.
            5 => {
                let changes = world.rng.u8(2..20);
                return self.flap(world, (one, other), changes);
            }
            // Two halves, bridged by one computer.
            _ => all_pairs
                .filter(between_servers)
                .filter(|(a, b)| *a != one && *b != one && half(*a) != half(*b))
                .collect(),
        };
        world.cuts.extend(cuts);
        world.apply_cuts();
        // Some partitions are so short that the leader can survive them.
        let longest = [150, 3_000][world.rng.usize(..2)];
        self.ends.push((later(world, longest), End::Cuts));
    }

    fn degrade_network(&mut self, world: &mut World) {
        let delay_min = ms(world.rng.u64(..30));
        let delay_max = delay_min + ms(world.rng.u64(1..150));
        let loss = world.rng.f64() * 0.15;
        world.site.network.set_faults(Faults { delay_min, delay_max, loss });
        self.ends.push((later(world, 2_000), End::DegradedNetwork));
    }
}

fn later(world: &mut World, longest: u64) -> Time {
    world.now + ms(world.rng.u64(20..longest))
}

pub(crate) fn kill(world: &mut World, one: usize) {
    world.computers[one].kill();
    restart(world, one);
}

/// If writes are not synced, only one computer may lose them, so that the others still have them.
fn may_lose_writes(world: &World, one: usize) -> bool {
    world.site.plan.sync == SyncMode::Always || one == world.site.plan.victim
}

fn cut_power(world: &mut World, one: usize) {
    if !may_lose_writes(world, one) {
        return kill(world, one);
    }
    let keep = [Keep::Nothing, Keep::Torn, Keep::All][world.rng.usize(..3)];
    let computer = &mut world.computers[one];
    if computer.process.is_none() && computer.restart_at.is_none() {
        return;
    }
    computer.cut_power(&mut world.rng, keep);
    restart(world, one);
}

pub(crate) fn restart(world: &mut World, one: usize) {
    let computer = &mut world.computers[one];
    // A computer that needs an operator stays down.
    if !computer.needs_repair {
        computer.restart_at = Some(world.now + ms(world.rng.u64(10..1_500)));
    }
}

/// Fails one of the next disk operations.
fn fail(world: &mut World, one: usize, fault: Fault) {
    use Operation::{Allocate, Open, Read, Remove, Rename, Sync, SyncDir, Write};
    // A replica that stops on a disk error distrusts its unsynced entries, and waits for the others
    // to elect a leader.
    if !may_lose_writes(world, one) {
        return kill(world, one);
    }
    let operations = [Sync, Sync, Write, Write, Read, Allocate, Open, Remove, Rename, SyncDir];
    let operation = operations[world.rng.usize(..operations.len())];
    world.site.trace.line(format_args!("an upcoming {operation:?} will fail"));
    world.computers[one].disk.fail(operation, world.rng.u64(..10), fault);
}

fn files(world: &World, one: usize) -> Vec<std::path::PathBuf> {
    let disk = &world.computers[one].disk;
    let dir = &world.computers[one].data_dir;
    let folders = SERVICES.map(|service| dir.join(service));
    folders.iter().flat_map(|folder| disk.list(folder).unwrap_or_default()).collect()
}

fn used(world: &World, one: usize) -> u64 {
    let disk = &world.computers[one].disk;
    let bytes =
        |path: &std::path::PathBuf| disk.contents(path).map_or(0, |bytes| bytes.len() as u64);
    files(world, one).iter().map(bytes).sum()
}

/// Kills a computer, and corrupts or wipes its files before it restarts.
fn damage_files(world: &mut World, one: usize, kind: Kind) {
    if world.computers[one].needs_repair {
        return;
    }
    world.computers[one].kill();
    if kind == Kind::Wiped {
        world.computers[one].disk = zmesh_storage::wal::MemoryDisk::new();
    } else {
        let files = files(world, one);
        let disk = &world.computers[one].disk;
        let full = files.iter().filter(|path| disk.contents(path).is_some_and(|it| !it.is_empty()));
        let full: Vec<_> = full.collect();
        let Some(path) = (!full.is_empty()).then(|| full[world.rng.usize(..full.len())]) else {
            return restart(world, one);
        };
        let bits = disk.contents(path).map_or(0, |bytes| bytes.len() * 8);
        let bit = world.rng.usize(..bits);
        world.site.trace.line(format_args!("bit {bit} of {} is flipped", path.display()));
        disk.flip_bit(path, bit);
    }
    restart(world, one);
    world.computers[one].needs_repair = true;
}

/// Steps the wall clock of a computer or of a client. Any number of clocks may be wrong, because no
/// invariant of this workload depends on the time.
fn jump(world: &mut World, computer: usize) {
    let longest = [10, 3_600_000, 86_400_000][world.rng.usize(..3)];
    let by = world.rng.i64(-longest..=longest);
    if world.rng.bool() {
        world.site.trace.line(format_args!("its clock jumps by {by} ms"));
        return world.computers[computer].jump_clock(by);
    }
    let client = world.rng.usize(..world.clients.walls.len());
    world.site.trace.line(format_args!("the clock of client {client} jumps by {by} ms"));
    world.clients.walls[client].jump(by);
}

/// Attempts one membership change or leadership transfer in one service, and ignores failures.
fn change_members(world: &mut World, id: &NodeId) {
    let joiner = world.computers.len() - 1;
    if world.computers[joiner].process.is_none() && world.computers[joiner].restart_at.is_none() {
        world.start(joiner);
    }
    let id = id.clone();
    let joiner = world.computers[joiner].id.clone();
    let service = SERVICES[world.rng.usize(..SERVICES.len())];
    let node = world.clients.nodes[0].clone();
    let trace = world.site.trace.clone();
    let what = world.rng.u8(..4);
    let within = ms(1_000);
    drop(world.clients.spawn(async move {
        let admin = Admin::new(&node, service);
        let changed = match what {
            0 => admin.add_learner(&joiner, within).await,
            1 => admin.promote(&joiner, within).await,
            2 => admin.transfer(&id, within).await,
            // One member at a time, so that the rest keep a quorum.
            _ => admin.remove(&joiner, within).await,
        };
        let changed = changed.map(|applied| applied.index).map_err(|error| error.to_string());
        trace.line(format_args!("membership change {what} of {service}: {changed:?}"));
    }));
}
