//! Processes that are killed, halted, restarted and disturbed.

use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

use rustix::process::Signal;
use tokio::time::Instant;
use zmesh::link::greeting::LeaveReason;
use zmesh::replica::Admin;
use zmesh::route::Filter;
use zmesh::{Event, Events, NodeId};
use zmesh_testkit::ending::SERVICES;
use zmesh_testkit::plan::ms;
use zmesh_testkit::processes::{DEADLINE, HEARTBEAT};

use crate::scene::{Needs, Scene, Tries, VACANCY_MAX, is_long, judge_times, older_build, rounds};

/// Ghost timeout and one check.
const GHOST_MAX: Duration = HEARTBEAT.ghost_timeout.saturating_add(HEARTBEAT.health_check_interval);
/// How often somebody is halted in a storm, and the time between two halts.
const GUSTS: usize = 300;
const GUST: Duration = Duration::from_millis(5);
/// Calls of one process that a storm interrupts even where processors are busy.
const INTERRUPTED_MIN: u64 = 10;

/// The leader, a follower, all of them: whatever was acknowledged is there.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_processes_lose_nothing() {
    kill_everybody("killed", Needs::default()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: a long scenario at full load"]
async fn killed_processes_lose_nothing_with_libzmq() {
    kill_everybody("killed-libzmq", Needs { libzmq: true, ..Needs::default() }).await;
}

async fn kill_everybody(name: &'static str, needs: Needs) {
    let mut scene = Scene::start(name, needs).await;
    let (mut vacancies, mut tries) = (Vec::new(), Tries::new("nobody leads for too long"));
    for round in 0..rounds(1) {
        scene.load.say(&format!("round {round}"));
        let is_soon = async || {
            let vacancy = kill_leader(&mut scene).await;
            vacancies.push(vacancy);
            vacancy <= VACANCY_MAX
        };
        tries.cost_nothing(is_soon).await;
        let follower = scene.after(scene.leader().await);
        scene.cluster.kill(follower).await;
        scene.goes_on(&format!("killed {follower}")).await;
        scene.cluster.spawn(follower).await;
        scene.goes_on("it is back").await;
        for number in scene.all() {
            scene.cluster.kill(number).await;
        }
        for number in scene.all() {
            scene.cluster.spawn(number).await;
        }
        scene.goes_on("all are back").await;
    }
    judge_times("without a leader", vacancies, VACANCY_MAX);
    scene.end().await;
}

/// Kills the leader and starts it again; how long nobody led, as a client sees it that is linked to
/// all.
async fn kill_leader(scene: &mut Scene) -> Duration {
    let everybody = scene.cluster.count();
    let witness = scene.load.nodes[0].clone();
    witness.wait_for_peers(&Filter::any(), everybody, DEADLINE).await.unwrap();
    let leader = scene.leader().await;
    scene.cluster.kill(leader).await;
    let killed = Instant::now();
    scene.cluster.leader(&witness, Some(leader)).await;
    let vacancy = killed.elapsed();
    scene.goes_on(&format!("killed {leader}, replaced in {vacancy:?}")).await;
    scene.cluster.spawn(leader).await;
    scene.goes_on("it is back").await;
    vacancy
}

/// A leader that stands still is replaced, and wakes up with everything that it was sent.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: a long scenario at full load"]
async fn halted_leader_is_replaced_and_does_no_harm_when_it_wakes() {
    let mut scene = Scene::start("halted", Needs::default()).await;
    let (mut ghosts, mut tries) = (Vec::new(), Tries::new("nobody sees the ghost in time"));
    for round in 0..rounds(2) {
        // Whoever is not polled for 10 s loses his connections, too. Were all pauses so long, nobody could
        // search for an order in all that is done meanwhile.
        let pause_max = if is_long() && round % 10 == 0 { 30_000 } else { 4_000 };
        let pause = ms(scene.rng.u64(100..pause_max));
        halt_leader(&scene, async |_| tokio::time::sleep(pause).await).await;
        let is_noticed = async || {
            let mut events = scene.load.nodes[0].events();
            let noticed =
                halt_leader(&scene, async |leader| until_ghost(&mut events, leader).await);
            ghosts.push(noticed.await);
            ghosts.last().is_some_and(|noticed| *noticed <= GHOST_MAX)
        };
        tries.cost_nothing(is_noticed).await;
    }
    judge_times("until it was taken for a ghost", ghosts, GHOST_MAX);
    scene.end().await;
}

/// Lets the leader stand still for as long as `end` takes, and returns how long that was.
async fn halt_leader(scene: &Scene, end: impl AsyncFnOnce(&str)) -> Duration {
    let leader = scene.leader().await;
    scene.cluster.signal(leader, Signal::STOP);
    let halted = Instant::now();
    end(scene.cluster.id(leader)).await;
    let lasted = halted.elapsed();
    scene.cluster.signal(leader, Signal::CONT);
    scene.goes_on(&format!("{leader} stood still for {lasted:?}")).await;
    lasted
}

async fn until_ghost(events: &mut Events, id: &str) {
    let is_it = |event: Option<Event>| {
        let Some(Event::PeerLeft { peer, reason, .. }) = event else { return false };
        peer.as_str() == id && reason == LeaveReason::Ghost
    };
    let seen = async { while !events.next().await.is_ok_and(is_it) {} };
    tokio::time::timeout(DEADLINE, seen).await.expect("a ghost");
}

/// Every process stops and goes on hundreds of times, and gets a thousand signals a second: calls that
/// are interrupted are no errors.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: a long scenario at full load"]
async fn storm_of_signals_is_no_error() {
    storm("storm", false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: a long scenario at full load"]
async fn storm_of_signals_is_no_error_with_libzmq() {
    storm("storm-libzmq", true).await;
}

async fn storm(name: &'static str, libzmq: bool) {
    let scene = Scene::start(name, Needs { shims: true, libzmq, ..Needs::default() }).await;
    let storm = async || {
        let before = scene.load.oracle.counts();
        scene.shims.iter().for_each(|shim| shim.storm(true));
        for gust in 0..GUSTS {
            let number = gust % scene.cluster.count();
            scene.cluster.signal(number, Signal::STOP);
            scene.cluster.signal(number, Signal::CONT);
            tokio::time::sleep(GUST).await;
        }
        scene.shims.iter().for_each(|shim| shim.storm(false));
        scene.goes_on("the storm is over").await;
        scene.load.oracle.counts().unknown == before.unknown
    };
    Tries::new("an operation was lost").cost_nothing(storm).await;
    for shim in &scene.shims {
        let (handled, interrupted) = shim.interruptions();
        eprintln!("{handled} signals were handled and have interrupted {interrupted} calls");
        assert!(interrupted >= INTERRUPTED_MIN, "{interrupted} calls were interrupted");
    }
    scene.end().await;
}

/// One after the other is stopped in order and started again: nobody loses an operation.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: a long scenario at full load"]
async fn rolling_restart_costs_no_operation() {
    let mut scene = Scene::start("rolling", Needs::default()).await;
    // What may be sent only once, and meets somebody who leaves, has an unknown outcome.
    let mut tries = Tries::new("an operation was lost").one_in(4);
    let all = scene.all();
    for _ in 0..rounds(1) {
        let restart = async || roll(&mut scene, all.clone(), None).await == (0, 0);
        tries.cost_nothing(restart).await;
    }
    scene.end().await;
}

/// The same from an older build to this one: both write to the same directories, and speak with each other
/// meanwhile. An operator who has found a reason goes back, as long as the older build is not gone: after that
/// the members use what it does not know.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rolling_upgrade_leaves_no_outcome_unknown() {
    let Some(older) = older_build() else {
        eprintln!("left out: ZMESH_CHAOS_OLDER does not name the binary of an older build");
        return;
    };
    let mut scene = Scene::start("upgrade", Needs { older: true, ..Needs::default() }).await;
    let mut tries = Tries::new("an outcome is unknown");
    let all_but_one = 1..scene.cluster.count();
    for _ in 0..rounds(1) {
        // An older build may not hand the leadership on: who asks for an answer soon gets none.
        let forth_and_back = async || {
            let (forth, _) = roll(&mut scene, all_but_one.clone(), None).await;
            let (back, _) = roll(&mut scene, all_but_one.clone(), Some(&older)).await;
            forth + back == 0
        };
        tries.cost_nothing(forth_and_back).await;
    }
    let all = scene.all();
    roll(&mut scene, all, None).await;
    scene.end().await;
}

/// Stops members one by one and starts them again, as this build or another; how many operations have an
/// unknown outcome, and how many had no effect.
async fn roll(scene: &mut Scene, members: Range<usize>, build: Option<&PathBuf>) -> (u64, u64) {
    let before = scene.load.oracle.counts();
    for number in members {
        scene.cluster.stop(number).await;
        scene.goes_on(&format!("{number} is stopped")).await;
        scene.cluster.set_build(number, build.cloned());
        scene.cluster.spawn(number).await;
        scene.goes_on("it is back").await;
    }
    let after = scene.load.oracle.counts();
    let (unknown, refused) = (after.unknown - before.unknown, after.refused - before.refused);
    let silence = scene.load.silence();
    eprintln!("{unknown} of unknown outcome, {refused} refused, {silence:?} without an answer");
    (unknown, refused)
}

/// With few descriptors and little memory a cluster of three still serves.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: a long scenario at full load"]
async fn few_descriptors_and_little_memory_are_enough_for_a_small_cluster() {
    let needs = Needs { files_max: Some(64), ..Needs::default() };
    let mut scene = Scene::start("descriptors", needs).await;
    let leader = scene.leader().await;
    // More connections than there are descriptors.
    let (host, port) = ("127.0.0.1", port(&scene, leader));
    let mut held = Vec::new();
    for _ in 0..200 {
        held.extend(tokio::net::TcpStream::connect((host, port)).await);
    }
    scene.goes_on("strangers hold all descriptors").await;
    drop(held);
    scene.goes_on("they are gone").await;
    scene.cluster.kill(leader).await;
    scene.cluster.spawn(leader).await;
    scene.goes_on("the leader was killed").await;
    scene.end().await;
}

fn port(scene: &Scene, number: usize) -> u16 {
    let text = scene.cluster.address(number).to_string();
    text.rsplit_once(':').unwrap().1.parse().unwrap()
}

/// A member whose disk was lost is refused under its old name as long as it is a member, and is let
/// in again when it was removed: under load, and nothing is lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: a long scenario at full load"]
async fn wiped_member_is_replaced_under_load() {
    let mut scene = Scene::start("wiped", Needs::default()).await;
    for _ in 0..rounds(1) {
        let victim = scene.after(scene.leader().await);
        scene.cluster.kill(victim).await;
        std::fs::remove_dir_all(scene.cluster.data_dir(victim)).unwrap();
        let (code, said) = scene.cluster.spawn_in_vain(victim).await;
        assert_eq!(code, Some(2), "{said}");
        assert!(said.contains("was formed without this directory"), "{said}");
        scene.goes_on("the wiped one was refused").await;
        replace(&mut scene, victim).await;
        scene.goes_on("it votes again").await;
    }
    scene.end().await;
}

/// What an operator does about a member whose directory is lost or damaged: removes it, and adds it
/// again with an empty one.
pub(crate) async fn replace(scene: &mut Scene, number: usize) {
    let id: NodeId = scene.cluster.id(number).parse().unwrap();
    for service in SERVICES {
        let admin = Admin::new(&scene.load.nodes[0], service);
        admin.remove(&id, ms(20_000)).await.unwrap();
    }
    drop(std::fs::remove_dir_all(scene.cluster.data_dir(number)));
    scene.cluster.set_join(number);
    scene.cluster.spawn(number).await;
    for service in SERVICES {
        let admin = Admin::new(&scene.load.nodes[0], service);
        while !admin.runs(&id) || admin.add_learner(&id, ms(5_000)).await.is_err() {
            tokio::time::sleep(ms(50)).await;
        }
        while admin.promote(&id, ms(5_000)).await.is_err() {}
    }
}
