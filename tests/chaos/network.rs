//! Links that are cut, slow, reset, or half-open.

use std::time::Duration;

use zmesh_testkit::plan::ms;

use crate::proxy::Conditions;
use crate::scenario::{Attempts, FAILOVER_MAX, Requirements, Scenario, pairs, rounds};

/// The default minimum election timeout of the processes.
const ELECTION_TIMEOUT: Duration = Duration::from_millis(300);

/// The fraction of packets dropped at each end of a link.
const LOSS_RATE: f64 = 0.05;

async fn scenario(name: &'static str) -> Scenario {
    Scenario::start(name, Requirements { proxies: true, ..Requirements::default() }).await
}

/// The majority keeps serving whichever member is partitioned, in one direction or both, and no
/// operation exceeds its timeout.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: a long scenario at full load"]
async fn majority_serves_during_partitions() {
    let scenario = scenario("cuts").await;
    let mut attempts = Attempts::new("the store was unavailable for too long");
    for _ in 0..rounds(1) {
        for shape in Shape::ALL {
            let is_served = async || cut(&scenario, shape).await <= FAILOVER_MAX;
            attempts.until_success(is_served).await;
        }
    }
    scenario.end().await;
}

/// The pattern of a partition.
#[derive(Clone, Copy, Debug)]
enum Shape {
    LeaderIsolated,
    FollowerIsolated,
    LeaderCannotReceive,
    LeaderCannotSend,
    /// Two halves, bridged by one follower.
    Bridge,
}

impl Shape {
    const ALL: [Self; 5] = [
        Self::LeaderIsolated,
        Self::FollowerIsolated,
        Self::LeaderCannotReceive,
        Self::LeaderCannotSend,
        Self::Bridge,
    ];

    /// Whether messages from `from` to `to` are dropped. Both are numbered relative to the leader.
    fn is_cut(self, from: usize, to: usize) -> bool {
        let touches = |one| from == one || to == one;
        match self {
            Self::LeaderIsolated => touches(0),
            Self::FollowerIsolated => touches(1),
            Self::LeaderCannotReceive => to == 0,
            Self::LeaderCannotSend => from == 0,
            Self::Bridge => !touches(2) && from % 2 != to % 2,
        }
    }
}

/// Partitions the network and heals it. Returns the longest gap between responses.
async fn cut(scenario: &Scenario, shape: Shape) -> Duration {
    let leader = scenario.leader().await;
    let count = scenario.cluster.count();
    let from_leader = |number: usize| (number + count - leader) % count;
    for (from, to) in pairs(count) {
        if shape.is_cut(from_leader(from), from_leader(to)) {
            scenario.cut(from, to);
        }
    }
    let longest_gap = scenario.longest_gap(&format!("{shape:?}")).await;
    scenario.heal();
    scenario.wait_for_progress("all links are healed").await;
    longest_gap
}

/// A leader whose links flap every second may cause elections, but no safety violation.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: a long scenario at full load"]
async fn flapping_links_are_safe() {
    let mut scenario = scenario("flapping").await;
    for _ in 0..rounds(1) * 4 {
        let leader = scenario.leader().await;
        for other in scenario.others(leader) {
            scenario.cut(leader, other);
            scenario.cut(other, leader);
        }
        tokio::time::sleep(ms(scenario.rng.u64(300..1_000))).await;
        scenario.heal();
        tokio::time::sleep(ms(scenario.rng.u64(300..1_000))).await;
    }
    scenario.wait_for_progress("the flapping ended").await;
    scenario.end().await;
}

/// A delay of a quarter of the election timeout must not cause an election.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: a long scenario at full load"]
async fn slow_links_cause_no_election() {
    let scenario = scenario("slow").await;
    let conditions = Conditions {
        delay: ELECTION_TIMEOUT / 8,
        jitter: ELECTION_TIMEOUT / 8,
        ..Conditions::default()
    };
    for proxy in scenario.proxies.values() {
        proxy.forward.send_replace(conditions);
        proxy.back.send_replace(conditions);
    }
    let is_stable = async || {
        let leader = scenario.leader().await;
        let before = scenario.term().await;
        for _ in 0..rounds(1) {
            scenario.wait_for_progress("all links are slow").await;
        }
        (scenario.leader().await, scenario.term().await) == (leader, before)
    };
    Attempts::new("an election occurred").until_success(is_stable).await;
    scenario.heal();
    scenario.end().await;
}

/// Links with high latency, low bandwidth and resets: messages are delayed, lost and resent.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: a long scenario at full load"]
async fn degraded_links_are_safe() {
    let mut scenario = scenario("bad").await;
    for round in 0..rounds(1) {
        for (from, to) in pairs(scenario.cluster.count()) {
            let proxy = &scenario.proxies[&(from, to)];
            let conditions = Conditions {
                cut: false,
                delay: ms(scenario.rng.u64(0..200)),
                jitter: ms(scenario.rng.u64(0..300)),
                bytes_per_second: scenario.rng.bool().then(|| scenario.rng.u32(20_000..200_000)),
            };
            proxy.forward.send_replace(conditions);
            proxy.back.send_replace(conditions);
        }
        scenario.wait_for_progress(&format!("round {round}: links are degraded")).await;
        for _ in 0..10 {
            let all: Vec<_> = pairs(scenario.cluster.count()).collect();
            let pair = all[scenario.rng.usize(..all.len())];
            scenario.proxies[&pair].reset();
            tokio::time::sleep(ms(scenario.rng.u64(10..200))).await;
        }
        scenario.wait_for_progress("connections were reset").await;
        scenario.heal();
        scenario.wait_for_progress("all links are healed").await;
    }
    scenario.end().await;
}

/// Partitions in which the kernel drops packets, so connections hang instead of being reset.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: needs root and ip"]
async fn majority_serves_while_packets_are_dropped() {
    let scenario =
        Scenario::start("packets", Requirements { namespaces: true, ..Requirements::default() })
            .await;
    let namespaces = scenario.namespaces.as_ref().unwrap();
    let faults: [(&str, &dyn Fn(usize)); 3] = [
        ("the leader is unplugged", &|leader| namespaces.unplug(leader)),
        ("the leader and a follower are partitioned", &|leader| {
            namespaces.part(leader, scenario.after(leader));
        }),
        ("the leader's packets are dropped", &|leader| {
            scenario.others(leader).for_each(|other| namespaces.blackhole(leader, other));
        }),
    ];
    let mut attempts = Attempts::new("the store was unavailable for too long");
    for _ in 0..rounds(1) {
        for (name, inject) in faults {
            let is_served = async || {
                inject(scenario.leader().await);
                let longest_gap = scenario.longest_gap(name).await;
                namespaces.heal();
                scenario.wait_for_progress("all members are reachable again").await;
                longest_gap <= FAILOVER_MAX
            };
            attempts.until_success(is_served).await;
        }
        assert!(namespaces.lose(LOSS_RATE), "the kernel does not support random packet loss");
        scenario.longest_gap("some packets are lost").await;
        namespaces.heal();
        scenario.wait_for_progress("no packet is lost").await;
    }
    scenario.end().await;
}
