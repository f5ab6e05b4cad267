//! Processes that are killed, suspended, restarted, signalled and starved of resources.

use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

use rustix::process::Signal;
use tokio::time::Instant;
use zmesh::replica::Admin;
use zmesh::route::Filter;
use zmesh::{Event, Events, LeaveReason, NodeId};
use zmesh_testkit::final_state::SERVICES;
use zmesh_testkit::plan::ms;
use zmesh_testkit::processes::{DEADLINE, HEARTBEAT};

use crate::scenario::{
    Attempts, FAILOVER_MAX, Requirements, Scenario, check_durations, is_long, older_build, rounds,
};

/// The ghost timeout plus one health check interval.
const GHOST_MAX: Duration = HEARTBEAT.ghost_timeout.saturating_add(HEARTBEAT.health_check_interval);
/// The minimum number of suspensions in a signal storm, and the interval between them.
const SUSPENSIONS: usize = 300;
const SUSPENSION_INTERVAL: Duration = Duration::from_millis(5);
/// The minimum number of interrupted system calls per process. On busy CPUs a process is rarely
/// blocked in one, so the storm lasts until each has had that many.
const INTERRUPTED_MIN: u64 = 10;

/// Kills the leader, a follower, and all members. No acknowledged write is lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_processes_lose_nothing() {
    let mut scenario = Scenario::start("killed", Requirements::default()).await;
    let mut failovers = Vec::new();
    let mut attempts = Attempts::new("failover took too long");
    for round in 0..rounds(1) {
        scenario.load.record(&format!("round {round}"));
        let is_fast = async || {
            let failover = kill_leader(&mut scenario).await;
            failovers.push(failover);
            failover <= FAILOVER_MAX
        };
        attempts.until_success(is_fast).await;
        let follower = scenario.after(scenario.leader().await);
        scenario.cluster.kill(follower).await;
        scenario.wait_for_progress(&format!("killed {follower}")).await;
        scenario.cluster.spawn(follower).await;
        scenario.wait_for_progress("the member restarted").await;
        for number in scenario.all() {
            scenario.cluster.kill(number).await;
        }
        for number in scenario.all() {
            scenario.cluster.spawn(number).await;
        }
        scenario.wait_for_progress("all members restarted").await;
    }
    check_durations("without a leader", failovers, FAILOVER_MAX);
    scenario.end().await;
}

/// Kills and restarts the leader. Returns the failover time as seen by a client that is connected
/// to all members.
async fn kill_leader(scenario: &mut Scenario) -> Duration {
    let members = scenario.cluster.count();
    let witness = scenario.load.nodes[0].clone();
    witness.wait_for_peers(&Filter::any(), members, DEADLINE).await.unwrap();
    let leader = scenario.leader().await;
    scenario.cluster.kill(leader).await;
    let killed = Instant::now();
    scenario.cluster.leader(&witness, Some(leader)).await;
    let failover = killed.elapsed();
    scenario.wait_for_progress(&format!("killed {leader}, replaced in {failover:?}")).await;
    scenario.cluster.spawn(leader).await;
    scenario.wait_for_progress("the member restarted").await;
    failover
}

/// A suspended leader is replaced, and later resumes with a backlog of stale messages.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: a long scenario at full load"]
async fn suspended_leader_is_replaced_and_resumes_safely() {
    let mut scenario = Scenario::start("halted", Requirements::default()).await;
    let mut ghosts = Vec::new();
    let mut attempts = Attempts::new("the suspended leader was not detected in time");
    for round in 0..rounds(2) {
        // A process that is not polled for 10 s also loses its connections. If all pauses were that
        // long, the history would be too large for the linearizability checker.
        let pause_max = if is_long() && round % 10 == 0 { 30_000 } else { 4_000 };
        let pause = ms(scenario.rng.u64(100..pause_max));
        suspend_leader(&scenario, async |_| tokio::time::sleep(pause).await).await;
        let is_noticed = async || {
            let mut events = scenario.load.nodes[0].events();
            let noticed =
                suspend_leader(&scenario, async |leader| until_ghost(&mut events, leader).await);
            ghosts.push(noticed.await);
            ghosts.last().is_some_and(|noticed| *noticed <= GHOST_MAX)
        };
        attempts.until_success(is_noticed).await;
    }
    check_durations("until the suspension was detected", ghosts, GHOST_MAX);
    scenario.end().await;
}

/// Suspends the leader until `end` completes, and returns the duration of the suspension.
async fn suspend_leader(scenario: &Scenario, end: impl AsyncFnOnce(&str)) -> Duration {
    let leader = scenario.leader().await;
    scenario.cluster.signal(leader, Signal::STOP);
    let halted = Instant::now();
    end(scenario.cluster.id(leader)).await;
    let lasted = halted.elapsed();
    scenario.cluster.signal(leader, Signal::CONT);
    scenario.wait_for_progress(&format!("{leader} was suspended for {lasted:?}")).await;
    lasted
}

async fn until_ghost(events: &mut Events, id: &str) {
    let is_ghost = |event: Option<Event>| {
        let Some(Event::PeerLeft { peer, reason, .. }) = event else { return false };
        peer.as_str() == id && reason == LeaveReason::Ghost
    };
    let seen = async { while !events.next().await.is_ok_and(is_ghost) {} };
    tokio::time::timeout(DEADLINE, seen).await.expect("the peer leaves as a ghost");
}

/// Every process is suspended and resumed hundreds of times, and receives a thousand signals per
/// second. Interrupted system calls must not cause errors.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: a long scenario at full load"]
async fn signal_storm_causes_no_errors() {
    let scenario =
        Scenario::start("storm", Requirements { shims: true, ..Requirements::default() }).await;
    let storm = async || {
        let before = scenario.load.oracle.counts();
        scenario.shims.iter().for_each(|shim| shim.storm(true));
        let end = Instant::now() + 4 * DEADLINE;
        let is_short = || scenario.shims.iter().any(|it| it.interruptions().1 < INTERRUPTED_MIN);
        let continues =
            |count: &usize| *count < SUSPENSIONS || (is_short() && Instant::now() < end);
        for suspension in (0..).take_while(continues) {
            let number = suspension % scenario.cluster.count();
            scenario.cluster.signal(number, Signal::STOP);
            scenario.cluster.signal(number, Signal::CONT);
            tokio::time::sleep(SUSPENSION_INTERVAL).await;
        }
        scenario.shims.iter().for_each(|shim| shim.storm(false));
        scenario.wait_for_progress("the signal storm ended").await;
        scenario.load.oracle.counts().unknown == before.unknown
    };
    Attempts::new("an operation was lost").until_success(storm).await;
    for shim in &scenario.shims {
        let (handled, interrupted) = shim.interruptions();
        eprintln!("{handled} signals were handled and interrupted {interrupted} calls");
        assert!(interrupted >= INTERRUPTED_MIN, "{interrupted} calls were interrupted");
    }
    scenario.end().await;
}

/// Members are stopped gracefully and restarted one at a time. No operation fails.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: a long scenario at full load"]
async fn rolling_restart_fails_no_operation() {
    // The load's shortest timeouts can expire during a transfer of leadership.
    let requirements = Requirements { timeout_min: ms(5_000), ..Requirements::default() };
    let mut scenario = Scenario::start("rolling", requirements).await;
    let all = scenario.all();
    for _ in 0..rounds(1) {
        assert_eq!(roll(&mut scenario, all.clone(), None).await, (0, 0), "unknown, refused");
    }
    scenario.end().await;
}

/// A rolling upgrade from an older build, in which both builds share data directories and
/// communicate. A rollback is possible while one member still runs the older build. After that, the
/// members use features that it does not support.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a released binary: .ci/steps/released"]
async fn rolling_upgrade_leaves_no_outcome_unknown() {
    let older = older_build();
    let requirements = Requirements { older: true, keys: true, ..Requirements::default() };
    let mut scenario = Scenario::start("upgrade", requirements).await;
    let mut attempts = Attempts::new("an outcome is unknown");
    let all_but_one = 1..scenario.cluster.count();
    for _ in 0..rounds(1) {
        let upgrade_and_roll_back = async || {
            let (forward, _) = roll(&mut scenario, all_but_one.clone(), None).await;
            let (back, _) = roll(&mut scenario, all_but_one.clone(), Some(&older)).await;
            forward + back == 0
        };
        attempts.until_success(upgrade_and_roll_back).await;
    }
    let all = scenario.all();
    roll(&mut scenario, all, None).await;
    scenario.end().await;
}

/// Restarts members one at a time, with this build or `build`. Returns the numbers of operations
/// with an unknown outcome and with no effect.
async fn roll(
    scenario: &mut Scenario,
    members: Range<usize>,
    build: Option<&PathBuf>,
) -> (u64, u64) {
    let before = scenario.load.oracle.counts();
    for number in members {
        scenario.cluster.stop(number).await;
        scenario.wait_for_progress(&format!("{number} is stopped")).await;
        scenario.cluster.set_build(number, build.cloned());
        scenario.cluster.spawn(number).await;
        scenario.wait_for_progress("the member restarted").await;
    }
    let after = scenario.load.oracle.counts();
    let unknown = after.unknown - before.unknown;
    let refused = after.refused - before.refused;
    let longest_gap = scenario.load.longest_gap();
    eprintln!(
        "{unknown} with an unknown outcome, {refused} refused, {longest_gap:?} without a response"
    );
    (unknown, refused)
}

/// A cluster of three still serves with few file descriptors and little memory.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: a long scenario at full load"]
async fn few_descriptors_and_little_memory_are_enough_for_a_small_cluster() {
    let requirements = Requirements { files_max: Some(64), ..Requirements::default() };
    let mut scenario = Scenario::start("descriptors", requirements).await;
    let leader = scenario.leader().await;
    // More connections than there are descriptors.
    let host = "127.0.0.1";
    let port = port(&scenario, leader);
    let mut held = Vec::new();
    for _ in 0..200 {
        held.extend(tokio::net::TcpStream::connect((host, port)).await);
    }
    scenario.wait_for_progress("idle connections hold all descriptors").await;
    drop(held);
    scenario.wait_for_progress("the idle connections closed").await;
    scenario.cluster.kill(leader).await;
    scenario.cluster.spawn(leader).await;
    scenario.wait_for_progress("the leader was killed").await;
    scenario.end().await;
}

fn port(scenario: &Scenario, number: usize) -> u16 {
    let text = scenario.cluster.address(number).to_string();
    text.rsplit_once(':').unwrap().1.parse().unwrap()
}

/// A member that lost its disk is rejected while its old identity is still a member, and can join
/// again after its removal. This happens under load, and no data is lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: a long scenario at full load"]
async fn wiped_member_is_replaced_under_load() {
    let mut scenario = Scenario::start("wiped", Requirements::default()).await;
    for _ in 0..rounds(1) {
        let victim = scenario.after(scenario.leader().await);
        scenario.cluster.kill(victim).await;
        std::fs::remove_dir_all(scenario.cluster.data_dir(victim)).unwrap();
        let (code, stderr) = scenario.cluster.spawn_in_vain(victim).await;
        assert_eq!(code, Some(2), "{stderr}");
        assert!(stderr.contains("was formed without this directory"), "{stderr}");
        scenario.wait_for_progress("the wiped member was rejected").await;
        replace(&mut scenario, victim).await;
        scenario.wait_for_progress("the member is a voter again").await;
    }
    scenario.end().await;
}

/// Replaces a member whose data directory is lost or damaged, as an operator would: removes it, and
/// adds it again with an empty directory.
pub(crate) async fn replace(scenario: &mut Scenario, number: usize) {
    let id: NodeId = scenario.cluster.id(number).parse().unwrap();
    for service in SERVICES {
        let admin = Admin::new(&scenario.load.nodes[0], service);
        admin.remove(&id, ms(20_000)).await.unwrap();
    }
    drop(std::fs::remove_dir_all(scenario.cluster.data_dir(number)));
    scenario.cluster.set_join(number);
    scenario.cluster.spawn(number).await;
    for service in SERVICES {
        let admin = Admin::new(&scenario.load.nodes[0], service);
        while !admin.runs(&id) || admin.add_learner(&id, ms(5_000)).await.is_err() {
            tokio::time::sleep(ms(50)).await;
        }
        while admin.promote(&id, ms(5_000)).await.is_err() {}
    }
}
