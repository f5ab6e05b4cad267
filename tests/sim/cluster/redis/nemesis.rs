//! Fault injection: stalls, restarts and clock jumps, which may overlap.
//!
//! The cluster can know the time only under two conditions, which the faults respect. The members
//! that ever have a wrong clock are a minority. And if there are such members, a restarted member
//! reaches all others until it has probed their clocks.

use std::collections::BTreeSet;
use std::time::Duration;

use zmesh_base::Time;
use zmesh_storage::wal::Keep;
use zmesh_testkit::plan::ms;

use super::scenario::Fault;
use super::world::{IDLE_PORT, World};

/// How long a restarted member needs to connect to the others and probe their clocks.
const PROBING: Duration = Duration::from_millis(1_500);

pub(super) struct Nemesis {
    next: Time,
    /// The members that may have a wrong clock.
    skewed: BTreeSet<usize>,
    /// The time from which no member is frozen or cut.
    connected_at: Time,
    /// The time from which every restarted member has probed the others.
    probed_at: Time,
}

impl Nemesis {
    /// In some runs, one member has a wrong clock from the beginning.
    pub(super) fn new(world: &mut World) -> Self {
        let next = Time::ZERO;
        let skewed = BTreeSet::new();
        let mut nemesis = Self { next, skewed, connected_at: Time::ZERO, probed_at: Time::ZERO };
        if world.scenario.faults.contains(&Fault::MemberClock) && world.rng.u8(..4) == 0 {
            nemesis.begin(world, Fault::MemberClock);
        }
        nemesis
    }

    /// Starts the next fault if it is due.
    pub(super) fn act(&mut self, world: &mut World) {
        let faults = &world.scenario.faults;
        if world.now < self.next || faults.is_empty() {
            return;
        }
        let fault = faults[world.rng.usize(..faults.len())];
        let allowed_from = match fault {
            Fault::MemberCut | Fault::MemberFreeze => self.probed_at,
            Fault::MemberRestart => self.probed_at.max(self.connected_at),
            Fault::IdlePortClock
            | Fault::MemberClock
            | Fault::PortClock
            | Fault::PortCut
            | Fault::PortFreeze => Time::ZERO,
        };
        if world.now >= allowed_from || !faults.contains(&Fault::MemberClock) {
            let interval = world.site.plan.fault_interval_max * world.rng.u32(..1_000) / 1_000;
            self.next = world.now + interval;
            self.begin(world, fault);
        }
    }

    fn begin(&mut self, world: &mut World, fault: Fault) {
        world.report.faults += 1;
        let members = world.computers.len();
        let any = world.rng.usize(..members);
        let member = world.leader().filter(|_| world.rng.u8(..3) > 0).unwrap_or(any);
        let port = world.rng.usize(..IDLE_PORT);
        let until = world.now + ms(world.rng.u64(50..1_500));
        let on_member = format!("n{} until {until}", member + 1);
        let on_port = format!("p{port}");
        let target = match fault {
            Fault::IdlePortClock => jump_port(world, IDLE_PORT),
            Fault::MemberClock => self.jump_member(world, member),
            Fault::MemberCut => {
                let reach = members + if world.rng.bool() { world.ports.len() } else { 0 };
                world.cut(member, (0..reach).filter(|other| *other != member), until);
                self.connected_at = self.connected_at.max(until);
                on_member
            }
            Fault::MemberFreeze => {
                world.computers[member].frozen_until = until;
                self.connected_at = self.connected_at.max(until);
                on_member
            }
            Fault::MemberRestart => {
                let computer = &mut world.computers[member];
                match world.rng.u8(..4) {
                    0 => computer.stop(),
                    1 => computer.cut_power(&mut world.rng, Keep::Torn),
                    _ => computer.kill(),
                }
                computer.restart_at = Some(until);
                self.probed_at = until + PROBING;
                on_member
            }
            Fault::PortClock => jump_port(world, port),
            Fault::PortCut => {
                world.cut(members + port, 0..members, until);
                format!("{on_port} until {until}")
            }
            Fault::PortFreeze => {
                world.ports[port].frozen_until = until;
                format!("{on_port} until {until}")
            }
        };
        world.site.trace.line(format_args!("{fault:?}, {target}"));
    }

    /// Makes a member's clock wrong, or corrects it.
    fn jump_member(&mut self, world: &mut World, mut member: usize) -> String {
        if self.skewed.len() < world.computers.len() / 2 {
            self.skewed.insert(member);
        } else if !self.skewed.contains(&member) {
            member = *self.skewed.first().expect("a minority has at least one member");
        }
        let computer = &mut world.computers[member];
        let is_corrected = computer.clock_offset_ms != 0 && world.rng.bool();
        let by = if is_corrected { -computer.clock_offset_ms } else { jump(&mut world.rng) };
        computer.jump_clock(by);
        format!("{} by {by} ms", computer.id)
    }
}

fn jump_port(world: &mut World, port: usize) -> String {
    let by = jump(&mut world.rng);
    world.ports[port].wall.jump(by);
    format!("p{port} by {by} ms")
}

/// Up to two seconds, ten minutes or a day in either direction, in milliseconds.
fn jump(rng: &mut fastrand::Rng) -> i64 {
    let longest = [2_000, 600_000, 86_400_000][rng.usize(..3)];
    rng.i64(-longest..=longest)
}
