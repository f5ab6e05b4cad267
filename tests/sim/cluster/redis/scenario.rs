//! The parameters of a run, generated from its seed.
//!
//! A run is much lighter than one of the full cluster simulation: it has no log, longer intervals
//! between heartbeats, and fewer than a hundred operations.

use std::time::Duration;

use zmesh::Heartbeat;
use zmesh::replica::SyncMode;
use zmesh_testkit::plan::{Plan, ms};

/// The simulation time step.
pub(super) const STEP: Duration = Duration::from_millis(5);
/// The time without faults in which the members elect a leader and probe each other's clocks.
pub(super) const WARM_UP: Duration = Duration::from_secs(2);
/// The clock error below which a leader does not step its clock.
const CLOCK_TOLERANCE: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Fault {
    /// The clock of the port that has no connections jumps.
    IdlePortClock,
    /// The clock of a member jumps. Only a minority of the members ever has a wrong clock.
    MemberClock,
    /// A member is cut from the other members, and perhaps from the ports.
    MemberCut,
    MemberFreeze,
    /// A member is killed, loses power or stops gracefully, and restarts.
    MemberRestart,
    PortClock,
    /// The requests of a port, its replies, or both are lost.
    PortCut,
    PortFreeze,
}

/// What a connection does next.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Activity {
    CreateAndDelete,
    Delete,
    Exists,
    Expire,
    Get,
    Increment,
    Keys,
    /// `RPUSH`, `LPOP`, `LRANGE`, or `RPUSH` and `PEXPIRE`.
    List,
    /// `SET NX PX`, and `PTTL` if that acquired the lock.
    Lock,
    /// `Kv::get`.
    NativeGet,
    /// `Kv::set`, usually with a TTL.
    NativeSet,
    Persist,
    Rename,
    Set,
    SetKeepTtl,
    /// `WATCH`, a read, and `MULTI` to `EXEC`.
    Transaction,
    Ttl,
}

#[derive(Clone, Debug)]
pub(super) struct Scenario {
    pub(super) faults: Vec<Fault>,
    pub(super) activities: Vec<Activity>,
    /// The timeout of the ports' requests.
    pub(super) timeout: Duration,
    pub(super) plan: Plan,
}

impl Scenario {
    /// Enables a random subset of the faults and of the writes. With all writes enabled, few keys
    /// would live until their expiry.
    pub(super) fn draw(rng: &mut fastrand::Rng) -> Self {
        use Activity as A;
        let faults = [
            Fault::IdlePortClock,
            Fault::MemberClock,
            Fault::MemberCut,
            Fault::MemberFreeze,
            Fault::MemberRestart,
            Fault::PortClock,
            Fault::PortCut,
            Fault::PortFreeze,
        ];
        let faults = faults.into_iter().filter(|_| rng.u8(..3) > 0).collect();
        let mut activities = vec![A::Lock, A::Lock, A::Get, A::NativeGet, A::Ttl];
        let optional = [
            A::CreateAndDelete,
            A::Delete,
            A::Exists,
            A::Expire,
            A::Increment,
            A::Keys,
            A::List,
            A::NativeSet,
            A::Persist,
            A::Rename,
            A::Set,
            A::SetKeepTtl,
            A::Transaction,
        ];
        activities.extend(optional.into_iter().filter(|_| rng.u8(..5) < 2));
        let timeout = ms([800, 2_000, 2_000][rng.usize(..3)]);
        Self { faults, activities, timeout, plan: plan(rng) }
    }

    /// By how much an expiry may be early or late: the clock error between two leaders, each of
    /// which measures the other clocks to within half a round trip.
    pub(super) fn slack(&self) -> Duration {
        CLOCK_TOLERANCE + (self.plan.normal_network.delay_max + STEP) * 2
    }
}

fn plan(rng: &mut fastrand::Rng) -> Plan {
    let mut plan = Plan::draw(rng);
    let consensus = &mut plan.options.consensus;
    consensus.tick_interval = ms(50);
    consensus.heartbeat_interval = ms(100);
    consensus.election_timeout_min = ms(300);
    consensus.election_timeout_max = ms(600);
    plan.options.snapshot_entries = rng.u64(10..60);
    plan.options.hash_interval = ms(2_000);
    plan.options.repair_interval = ms(2_000);
    plan.options.scrub_bytes_per_second = 0;
    let ping_interval = ms(500);
    Plan {
        computers: if rng.u8(..10) == 0 { 5 } else { 3 },
        kinds: Vec::new(),
        older: 0,
        sync: SyncMode::Always,
        fault_interval_max: ms(rng.u64(500..1_500)),
        fault_duration: ms(3_000),
        rebuild: None,
        heartbeat: Heartbeat {
            ping_interval,
            health_check_interval: ping_interval,
            ghost_timeout: ping_interval * 3,
            ..plan.heartbeat
        },
        duplicate_rate: 0.0,
        reorder_rate: 0.0,
        drift: 0.0,
        ..plan
    }
}
