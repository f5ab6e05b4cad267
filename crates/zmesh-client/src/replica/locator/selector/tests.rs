//! Tests of the choice of a replica, with simulated replicas and time.

use super::*;

/// A selector of the replicas `a`, `b` and `c`, of which `a` leads term 5.
struct Harness {
    selector: ReplicaSelector,
    replicas: Vec<(NodeId, bool, WatchedTraffic)>,
}

impl Harness {
    fn new() -> Self {
        let replicas =
            ["a", "b", "c"].map(|name| (id(name), name == "a", WatchedTraffic::default()));
        let mut harness = Self { selector: ReplicaSelector::default(), replicas: replicas.into() };
        harness.selector.hear_of(5);
        harness.step(0);
        harness
    }

    /// The leader has had a request since 0 ms, was probed at 100 ms, and the others at 200 ms.
    fn stalled() -> Self {
        let mut harness = Self::new();
        *harness.traffic("a") =
            WatchedTraffic { oldest: Some(at(0)), requests: 1, ..WatchedTraffic::default() };
        assert_eq!(harness.step(99), nothing());
        assert_eq!(harness.step(100), probe("a"));
        assert_eq!(harness.step(200), probe("bc"));
        harness
    }

    fn replica(&mut self, name: &str) -> &mut (NodeId, bool, WatchedTraffic) {
        self.replicas.iter_mut().find(|it| it.0 == id(name)).unwrap()
    }

    fn traffic(&mut self, name: &str) -> &mut WatchedTraffic {
        &mut self.replica(name).2
    }

    /// Returns the replicas to probe, and those whose requests are abandoned.
    fn step(&mut self, ms: u64) -> (String, String) {
        self.selector.observe(self.replicas.clone());
        let ProbePlan { probe, abandon } = self.selector.step(at(ms));
        let abandoned = abandon.iter().map(|(node, _)| node.as_str()).collect();
        (probe.iter().map(NodeId::as_str).collect(), abandoned)
    }

    fn abandoned(&mut self, ms: u64) -> String {
        self.step(ms).1
    }

    fn confirm(&mut self, ms: u64, name: &str, term: u64) {
        self.selector.probed(at(ms), &id(name), Probed::Confirmed { term });
    }

    /// The recipients of the next two requests, sorted.
    fn chosen(&mut self) -> String {
        let mut chosen = [(); 2].map(|()| self.selector.choose(None).unwrap().to_string());
        chosen.sort();
        chosen.concat()
    }

    fn relay(&mut self, ms: u64, since_ms: u64) -> Option<NodeId> {
        self.selector.relay(at(ms), &id("c"), at(since_ms))
    }
}

fn id(name: &str) -> NodeId {
    name.parse().unwrap()
}

fn at(ms: u64) -> Time {
    Time::from_start(Duration::from_millis(ms))
}

fn probe(names: &str) -> (String, String) {
    (names.to_owned(), String::new())
}

fn nothing() -> (String, String) {
    probe("")
}

#[test]
fn higher_term_deposes_the_leader_even_if_its_node_is_active() {
    let mut harness = Harness::stalled();
    harness.traffic("a").heard = at(250);
    harness.confirm(250, "b", 6);
    assert_eq!(harness.abandoned(250), "a");
    assert_eq!(harness.chosen(), "bc");
    harness.replica("c").1 = true;
    harness.step(260);
    assert_eq!(harness.chosen(), "cc", "the old claim is ignored");
}

/// Only the link between the client and the leader is cut, so there is no election.
#[test]
fn silent_leader_is_bypassed_until_it_answers_a_probe() {
    let mut harness = Harness::stalled();
    harness.confirm(201, "b", 5);
    assert_eq!(harness.abandoned(299), "");
    assert_eq!(harness.abandoned(300), "a");
    *harness.traffic("a") = WatchedTraffic::default();
    harness.selector.probed(at(1_100), &id("a"), Probed::Unanswered);
    assert_eq!(harness.step(1_100), probe("a"));
    assert!(!harness.chosen().contains('a'));
    harness.confirm(1_101, "a", 5);
    assert_eq!(harness.chosen(), "aa");
}

/// Sending the requests elsewhere would only add load, and make their outcomes unknown.
#[test]
fn nothing_is_abandoned_while_no_replica_reaches_a_leader() {
    let mut harness = Harness::stalled();
    for name in ["b", "c"] {
        harness.selector.probed(at(1_100), &id(name), Probed::Leaderless);
    }
    assert_eq!(harness.abandoned(5_000), "");
    assert_eq!(harness.chosen(), "aa");
}

/// The probe is queued behind a large request, or its answer behind a large response.
#[test]
fn large_transfer_is_not_mistaken_for_silence() {
    let mut upload = Harness::stalled();
    upload.traffic("a").kib = 8_192;
    upload.confirm(201, "b", 5);
    assert_eq!(upload.abandoned(5_000), "");
    let mut download = Harness::stalled();
    download.confirm(201, "b", 5);
    download.traffic("a").heard = at(4_900);
    assert_eq!(download.abandoned(5_000), "");
}

#[test]
fn distant_replica_is_suspected_only_once() {
    let mut harness = Harness::stalled();
    harness.confirm(201, "b", 5);
    assert_eq!(harness.abandoned(300), "a");
    harness.confirm(500, "a", 5);
    assert_eq!(harness.step(1_000).0, "a");
    harness.step(1_100);
    harness.confirm(1_101, "b", 5);
    assert_eq!(harness.abandoned(1_400), "");
    assert_eq!(harness.abandoned(1_600), "a");
}

/// The client was idle during the failover, and knows no term.
#[test]
fn of_two_claimants_the_one_that_answers_wins() {
    let mut harness = Harness::new();
    harness.selector = ReplicaSelector::default();
    *harness.replica("b") =
        (id("b"), true, WatchedTraffic { heard: at(400), ..WatchedTraffic::default() });
    assert_eq!(harness.step(500), probe("ab"));
    assert_eq!(harness.chosen(), "bb", "it was heard last");
    harness.confirm(501, "b", 6);
    harness.traffic("a").heard = at(501);
    harness.step(501);
    assert_eq!(harness.chosen(), "bb");
}

/// A follower's answer can overtake that of the leader which it reports.
#[test]
fn new_leader_is_not_deposed_by_its_own_term() {
    let mut harness = Harness::stalled();
    *harness.replica("b") =
        (id("b"), true, WatchedTraffic { heard: at(450), ..WatchedTraffic::default() });
    harness.confirm(451, "c", 6);
    harness.step(451);
    assert_eq!(harness.chosen(), "bb");
}

#[test]
fn replica_without_a_leader_is_avoided_if_another_has_one() {
    let mut harness = Harness::stalled();
    harness.confirm(201, "b", 5);
    harness.traffic("c").heard = at(1_100);
    harness.selector.probed(at(1_100), &id("c"), Probed::Leaderless);
    harness.step(1_100);
    assert_eq!(harness.chosen(), "bb");
}

#[test]
fn suspect_is_the_last_resort() {
    let mut harness = Harness::stalled();
    harness.confirm(250, "b", 6);
    assert_eq!(harness.abandoned(250), "a");
    harness.replicas.truncate(1);
    assert_eq!(harness.abandoned(350), "");
    assert_eq!(harness.chosen(), "aa");
    assert_eq!(harness.selector.choose(Some(&id("a"))), None);
}

#[test]
fn long_poll_causes_a_probe_only_if_its_replica_is_silent() {
    let mut harness = Harness::new();
    *harness.traffic("b") =
        WatchedTraffic { requests: 1, heard: at(2_000), ..WatchedTraffic::default() };
    assert_eq!(harness.step(4_000), nothing());
    assert_eq!(harness.step(4_500), probe("b"));
    assert_eq!(harness.step(4_600), probe("ac"));
    harness.confirm(4_601, "a", 5);
    assert_eq!(harness.abandoned(4_700), "b");
}

#[test]
fn relay_has_recently_reached_a_leader_since_the_member_lost_its_own() {
    let mut harness = Harness::new();
    assert_eq!(harness.relay(100, 50), None);
    assert_eq!(harness.step(100), probe("abc"));
    harness.confirm(101, "c", 5);
    assert_eq!(harness.relay(101, 50), None, "a member is not its own relay");
    harness.confirm(102, "b", 5);
    assert_eq!(harness.relay(102, 50), Some(id("b")));
    assert_eq!(harness.relay(102, 101), None, "the probe is older than the loss");
    assert_eq!(harness.relay(1_102, 50), None, "the answer is too old");
}
