//! Lines that are cut, slow, lossy of connections, or half-open.

use std::time::Duration;

use zmesh_testkit::plan::ms;

use crate::proxy::Weather;
use crate::scene::{Needs, Scene, Tries, VACANCY_MAX, pairs, rounds};

/// Silence of the leader after which an election may begin, as the processes are told by default.
const ELECTION_TIMEOUT: Duration = Duration::from_millis(300);

/// The share of packets that are lost at each end of a line.
const LOST: f64 = 0.05;

async fn scene(name: &'static str) -> Scene {
    Scene::start(name, Needs { lines: true, ..Needs::default() }).await
}

/// Whoever is cut off, in one direction or in both, the others go on, and nobody waits for longer
/// than he said.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: a long scenario at full load"]
async fn cut_lines_leave_the_majority_at_work() {
    let scene = scene("cuts").await;
    let mut tries = Tries::new("no answer for too long");
    for _ in 0..rounds(1) {
        for shape in Shape::ALL {
            let is_served = async || cut(&scene, shape).await <= VACANCY_MAX;
            tries.cost_nothing(is_served).await;
        }
    }
    scene.end().await;
}

/// Which lines are cut.
#[derive(Clone, Copy, Debug)]
enum Shape {
    LeaderAlone,
    FollowerAlone,
    LeaderHearsNobody,
    NobodyHearsLeader,
    /// Two halves, and one follower that hears both.
    Bridge,
}

impl Shape {
    const ALL: [Self; 5] = [
        Self::LeaderAlone,
        Self::FollowerAlone,
        Self::LeaderHearsNobody,
        Self::NobodyHearsLeader,
        Self::Bridge,
    ];

    /// Whether what one says to another is lost; both counted from the leader.
    fn is_cut(self, from: usize, to: usize) -> bool {
        let touches = |one| from == one || to == one;
        match self {
            Self::LeaderAlone => touches(0),
            Self::FollowerAlone => touches(1),
            Self::LeaderHearsNobody => to == 0,
            Self::NobodyHearsLeader => from == 0,
            Self::Bridge => !touches(2) && from % 2 != to % 2,
        }
    }
}

/// Cuts lines and heals them; the longest time in which nothing was answered meanwhile.
async fn cut(scene: &Scene, shape: Shape) -> Duration {
    let (leader, count) = (scene.leader().await, scene.cluster.count());
    let from_leader = |number: usize| (number + count - leader) % count;
    for (from, to) in pairs(count) {
        if shape.is_cut(from_leader(from), from_leader(to)) {
            scene.cut(from, to);
        }
    }
    let silence = scene.silence(&format!("{shape:?}")).await;
    scene.heal();
    scene.goes_on("all lines are whole").await;
    silence
}

/// A leader that comes and goes every second may cost elections, and no promise.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: a long scenario at full load"]
async fn flapping_line_costs_no_promise() {
    let mut scene = scene("flapping").await;
    for _ in 0..rounds(1) * 4 {
        let leader = scene.leader().await;
        for other in scene.others(leader) {
            scene.cut(leader, other);
            scene.cut(other, leader);
        }
        tokio::time::sleep(ms(scene.rng.u64(300..1_000))).await;
        scene.heal();
        tokio::time::sleep(ms(scene.rng.u64(300..1_000))).await;
    }
    scene.goes_on("it flaps no more").await;
    scene.end().await;
}

/// A quarter of the election timeout is no reason for an election.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: a long scenario at full load"]
async fn slow_lines_cost_no_leader() {
    let scene = scene("slow").await;
    let weather =
        Weather { delay: ELECTION_TIMEOUT / 8, jitter: ELECTION_TIMEOUT / 8, ..Weather::default() };
    for line in scene.lines.values() {
        line.forth.send_replace(weather);
        line.back.send_replace(weather);
    }
    let is_stable = async || {
        let (leader, before) = (scene.leader().await, scene.term().await);
        for _ in 0..rounds(1) {
            scene.goes_on("all lines are slow").await;
        }
        (scene.leader().await, scene.term().await) == (leader, before)
    };
    Tries::new("an election").cost_nothing(is_stable).await;
    scene.heal();
    scene.end().await;
}

/// Long, narrow and broken lines: everything comes late, some of it not at all, and comes again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: a long scenario at full load"]
async fn bad_lines_cost_no_promise() {
    let mut scene = scene("bad").await;
    for round in 0..rounds(1) {
        for (from, to) in pairs(scene.cluster.count()) {
            let line = &scene.lines[&(from, to)];
            let weather = Weather {
                cut: false,
                delay: ms(scene.rng.u64(0..200)),
                jitter: ms(scene.rng.u64(0..300)),
                bytes_per_second: scene.rng.bool().then(|| scene.rng.u32(20_000..200_000)),
            };
            line.forth.send_replace(weather);
            line.back.send_replace(weather);
        }
        scene.goes_on(&format!("round {round}: bad lines")).await;
        for _ in 0..10 {
            let all: Vec<_> = pairs(scene.cluster.count()).collect();
            let pair = all[scene.rng.usize(..all.len())];
            scene.lines[&pair].reset();
            tokio::time::sleep(ms(scene.rng.u64(10..200))).await;
        }
        scene.goes_on("connections were reset").await;
        scene.heal();
        scene.goes_on("good lines").await;
    }
    scene.end().await;
}

/// The same with packets that the system drops: nobody is told of a reset, and connections hang.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: needs root and ip"]
async fn dropped_packets_leave_the_majority_at_work() {
    let scene = Scene::start("packets", Needs { namespaces: true, ..Needs::default() }).await;
    let Some(namespaces) = &scene.namespaces else {
        eprintln!("left out: nobody may make network namespaces here");
        return;
    };
    let harms: [(&str, &dyn Fn(usize)); 3] = [
        ("the leader is unplugged", &|leader| namespaces.unplug(leader)),
        ("the leader and a follower do not reach each other", &|leader| {
            namespaces.part(leader, scene.after(leader));
        }),
        ("nobody hears the leader", &|leader| {
            scene.others(leader).for_each(|other| namespaces.silence(leader, other));
        }),
    ];
    let mut tries = Tries::new("no answer for too long");
    for _ in 0..rounds(1) {
        for (name, harm) in harms {
            let is_served = async || {
                harm(scene.leader().await);
                let silence = scene.silence(name).await;
                namespaces.heal();
                scene.goes_on("everybody is reached again").await;
                silence <= VACANCY_MAX
            };
            tries.cost_nothing(is_served).await;
        }
        if !namespaces.lose(LOST) {
            eprintln!("left out: the system cannot drop packets by chance here");
            continue;
        }
        scene.silence("some packets are lost").await;
        namespaces.heal();
        scene.goes_on("no packet is lost").await;
    }
    scene.end().await;
}
