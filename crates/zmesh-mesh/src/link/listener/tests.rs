//! Tests of the listener, in virtual time.

#![expect(clippy::wildcard_enum_match_arm, reason = "tests match only the variants they check")]

use zmesh_protocol::labels::Labels;

use super::*;
use crate::wire::system::Ping;

fn secs(seconds: f64) -> Time {
    Time::from_start(Duration::from_secs_f64(seconds))
}

fn identity(node: &str, incarnation: u64) -> Identity {
    Identity::new("test", node.parse().unwrap(), Incarnation(incarnation))
}

fn server_with(options: Options) -> Listener {
    Listener::new(Time::ZERO, Arc::new(identity("hub", 1)), Heartbeat::balanced(), options)
}

fn listener() -> Listener {
    server_with(Options::default())
}

fn id(node: &str) -> NodeId {
    node.parse().unwrap()
}

fn route(incarnation: u64, number: u64) -> RoutingId {
    RoutingId::new(Incarnation(incarnation), number)
}

fn drain(listener: &mut Listener) -> Vec<Output> {
    std::iter::from_fn(|| listener.poll_output()).collect()
}

fn feed(listener: &mut Listener, now: f64, input: Input) -> Vec<Output> {
    listener.handle(secs(now), input);
    drain(listener)
}

fn receive(listener: &mut Listener, now: f64, route: RoutingId, message: System) -> Vec<Output> {
    feed(listener, now, Input::System { route, message })
}

/// Sends the `Hello` of `node` as `incarnation` on its `number`th link.
fn hello(
    listener: &mut Listener,
    now: f64,
    node: &str,
    (incarnation, number): (u64, u64),
) -> Vec<Output> {
    let handshake = identity(node, incarnation).handshake();
    receive(listener, now, route(incarnation, number), System::Hello(handshake))
}

fn ping(listener: &mut Listener, now: f64, route: RoutingId) -> Vec<Output> {
    receive(listener, now, route, System::Ping(Ping { number: 1, revision: 0, ticks: 0 }))
}

/// Formats the joins and leaves in `outputs` as `+node` and `-node reason`.
fn changes(outputs: &[Output]) -> Vec<String> {
    let change = |output: &Output| match output {
        Output::Joined { peer, .. } => Some(format!("+{}", peer.node)),
        Output::Left { node, reason, .. } => Some(format!("-{node} {reason}")),
        _ => None,
    };
    outputs.iter().filter_map(change).collect()
}

fn refusal(outputs: &[Output]) -> Option<RefuseReason> {
    outputs.iter().find_map(|output| match output {
        Output::Send { message: System::Refuse(refusal), .. } => Some(refusal.reason),
        _ => None,
    })
}

/// Runs the timer until `end`; returns the times of all checks, and what they changed.
fn run(listener: &mut Listener, end: f64) -> (Vec<Time>, Vec<(Time, String)>) {
    let mut checks = Vec::new();
    let mut log = Vec::new();
    while let Some(at) = listener.poll_timeout().filter(|at| *at <= secs(end)) {
        listener.handle(at, Input::Timeout);
        checks.push(at);
        log.extend(changes(&drain(listener)).into_iter().map(|change| (at, change)));
    }
    (checks, log)
}

/// The checks at 2, 4, 6 and 8 s find nothing; the check at 10 s times the peer out.
#[test]
fn silent_client_leaves_at_the_timeout_and_once() {
    let mut listener = listener();
    hello(&mut listener, 0.0, "beta", (2, 1));
    let (checks, log) = run(&mut listener, 60.0);
    assert_eq!(checks, [2.0, 4.0, 6.0, 8.0, 10.0].map(secs));
    assert_eq!(log, [(secs(10.0), "-beta ghost".to_owned())]);
    assert!(listener.is_empty() && listener.peer(&id("beta")).is_none());
    assert_eq!(listener.poll_timeout(), None, "no peer is left to check");
}

/// `ClientJoined` precedes the welcome, so that an observer of the join can answer the peer's first
/// message.
#[test]
fn downstream_peer_joins_before_its_welcome_and_leaves_by_goodbye() {
    let mut listener = listener();
    let beta = PeerInfo::from(identity("beta", 2).handshake());
    let route = route(2, 1);
    let node = id("beta");
    assert_eq!(
        hello(&mut listener, 0.0, "beta", (2, 1)),
        [
            Output::Joined { route, peer: beta.clone() },
            Output::Event(ListenerEvent::ClientJoined { node: node.clone() }),
            Output::Send { route, message: System::Welcome(identity("hub", 1).handshake()) },
        ]
    );
    assert_eq!(listener.peer(&node), Some((route, &beta)));
    assert_eq!(
        ping(&mut listener, 2.0, route),
        [Output::Send { route, message: System::Pong(Ping { number: 1, revision: 0, ticks: 0 }) }]
    );
    let reason = LeaveReason::Goodbye;
    assert_eq!(
        receive(&mut listener, 3.0, route, System::Goodbye),
        [
            Output::Left { route, node: node.clone(), reason },
            Output::Event(ListenerEvent::ClientLeft { node, reason }),
        ]
    );
    assert_eq!(receive(&mut listener, 3.0, route, System::Goodbye), []);
}

/// A peer times out exactly one timeout after its last activity, even with a long check interval:
/// the check runs at the earliest expiry.
#[test]
fn detection_takes_the_timeout_and_not_an_interval_more() {
    let heartbeat = Heartbeat::efficient();
    let mut listener =
        Listener::new(Time::ZERO, Arc::new(identity("hub", 1)), heartbeat, Options::default());
    hello(&mut listener, 0.0, "beta", (2, 1));
    hello(&mut listener, 0.0, "gamma", (3, 1));
    feed(&mut listener, 7.0, Input::Alive { route: route(2, 1) });
    ping(&mut listener, 31.0, route(3, 1));
    let (_, log) = run(&mut listener, 66.999);
    assert_eq!(log, []);
    let (_, log) = run(&mut listener, 200.0);
    let expected = [(67.0, "-beta ghost"), (91.0, "-gamma ghost")];
    assert_eq!(log, expected.map(|(at, change)| (secs(at), change.to_owned())));
}

/// After a local pause all peers appear silent, so the listener waits one more ping interval.
#[test]
fn local_pause_does_not_time_out_the_peers() {
    let mut listener = listener();
    hello(&mut listener, 0.0, "beta", (2, 1));
    hello(&mut listener, 0.0, "gamma", (3, 1));
    assert_eq!(feed(&mut listener, 100.0, Input::Timeout), []);
    ping(&mut listener, 101.0, route(2, 1));
    let (_, log) = run(&mut listener, 102.0);
    assert_eq!(log, [(secs(102.0), "-gamma ghost".to_owned())]);
    let (_, log) = run(&mut listener, 200.0);
    assert_eq!(log, [(secs(111.0), "-beta ghost".to_owned())]);
}

/// Checks the table in the module documentation, row by row.
#[test]
fn handshake_for_a_held_id_follows_the_table() {
    let joined = |changes: &[String]| changes.iter().any(|change| change == "+beta");
    for (case, incarnation, number, at, expected, reason) in [
        ("same route", 2, 1, 1.0, vec![], None),
        ("other route", 2, 2, 1.0, vec!["-beta connection_lost", "+beta"], None),
        ("too early", 3, 1, 2.999, vec![], Some(RefuseReason::DuplicateId)),
        ("silent", 3, 1, 3.0, vec!["-beta superseded", "+beta"], None),
    ] {
        let mut listener = listener();
        hello(&mut listener, 0.0, "beta", (2, 1));
        if incarnation == 3 {
            hello(&mut listener, 2.0, "beta", (3, 1));
        }
        let outputs = hello(&mut listener, at, "beta", (incarnation, number));
        assert_eq!(changes(&outputs), expected, "{case}");
        assert_eq!(refusal(&outputs), reason, "{case}");
        assert_eq!(listener.len(), 1, "{case}");
        let (held_by, _) = listener.peer(&id("beta")).unwrap();
        let moved = joined(&changes(&outputs));
        assert_eq!(held_by, if moved { route(incarnation, number) } else { route(2, 1) }, "{case}");
    }
}

#[test]
fn holder_that_pings_slowly_keeps_its_name_by_answering_the_probe() {
    let mut listener = listener();
    hello(&mut listener, 0.0, "beta", (2, 1));
    for at in [4.0, 8.0, 12.0] {
        let outputs = hello(&mut listener, at, "beta", (3, 1));
        assert_eq!(refusal(&outputs), Some(RefuseReason::DuplicateId));
        assert!(
            outputs.contains(&Output::Send { route: route(2, 1), message: System::HelloAgain })
        );
        hello(&mut listener, at + 0.1, "beta", (2, 1));
    }
}

/// Otherwise two processes with the same id would take it from each other forever.
#[test]
fn replaced_incarnation_is_readmitted_only_once_the_name_is_free() {
    let mut listener = listener();
    hello(&mut listener, 0.0, "beta", (2, 1));
    hello(&mut listener, 2.0, "beta", (3, 1));
    hello(&mut listener, 3.0, "beta", (3, 1));
    let outputs = ping(&mut listener, 4.0, route(2, 1));
    assert_eq!(outputs, [Output::Send { route: route(2, 1), message: System::HelloAgain }]);
    let outputs = hello(&mut listener, 4.0, "beta", (2, 1));
    assert_eq!((refusal(&outputs), changes(&outputs)), (Some(RefuseReason::Stale), vec![]));
    receive(&mut listener, 5.0, route(3, 1), System::Goodbye);
    let outputs = hello(&mut listener, 6.0, "beta", (2, 2));
    assert_eq!(changes(&outputs), ["+beta"]);
    assert!(!listener.has_replaced(&id("beta"), Incarnation(2)));
}

/// Runs a dialer against the listener. A node is killed just after a ping and restarts immediately.
/// It regains its name once its previous incarnation has been silent for 1.5 ping intervals, and
/// after a probe.
#[test]
fn restarted_node_has_its_name_back_within_six_seconds() {
    use crate::link::dialer;
    for seed in 0..50 {
        let mut listener = listener();
        hello(&mut listener, 0.0, "beta", (2, 1));
        let rng = fastrand::Rng::with_seed(seed);
        let ours = Arc::new(identity("beta", 3));
        let mut dialer = dialer::Dialer::new(ours, Heartbeat::balanced(), rng);
        let mut now = secs(0.1);
        let mut input = dialer::Input::Ready;
        while dialer.listener().is_none() {
            dialer.handle(now, input);
            while let Some(output) = dialer.poll_output() {
                let dialer::Output::Send(message) = output else { continue };
                let route = route(3, 1);
                listener.handle(now, Input::System { route, message });
            }
            for output in drain(&mut listener) {
                let Output::Send { message, .. } = output else { continue };
                dialer.handle(now, dialer::Input::System(message));
            }
            now = dialer.poll_timeout().unwrap();
            input = dialer::Input::Timeout;
            assert!(
                dialer.listener().is_some() || now <= secs(6.0),
                "seed {seed}: not before {now}"
            );
        }
        assert_eq!(listener.peer_at(route(3, 1)).unwrap().incarnation, Incarnation(3));
    }
}

/// A goodbye frees the id immediately: a quick restart need not wait 1.5 ping intervals.
#[test]
fn restart_after_goodbye_joins_immediately() {
    let mut listener = listener();
    hello(&mut listener, 0.0, "beta", (2, 1));
    receive(&mut listener, 0.1, route(2, 1), System::Goodbye);
    assert_eq!(changes(&hello(&mut listener, 0.2, "beta", (3, 1))), ["+beta"]);
}

/// The history of incarnations is bounded per node and in total.
#[test]
fn past_incarnations_are_remembered_within_limits() {
    let mut incarnations = Incarnations::new(2);
    for incarnation in 1..=40 {
        incarnations.record(&id("a"), Incarnation(incarnation));
    }
    let past: Vec<_> = (1..=40)
        .filter(|incarnation| incarnations.is_past(&id("a"), Incarnation(*incarnation)))
        .collect();
    assert_eq!(past, (24..=39).collect::<Vec<_>>());
    incarnations.record(&id("b"), Incarnation(1));
    incarnations.record(&id("c"), Incarnation(1));
    assert_eq!(incarnations.nodes.len(), 2);
    assert!(!incarnations.is_past(&id("a"), Incarnation(39)));
}

/// Covers each reason for a refusal, and checks that a refused node leaves no state behind.
#[test]
fn handshakes_are_refused_for_stated_reasons() {
    let denied = BTreeSet::from([id("evil")]);
    let mut listener = server_with(Options { peers_max: 1, denied });
    assert_eq!(
        refusal(&hello(&mut listener, 0.0, "evil", (9, 1))),
        Some(RefuseReason::Application)
    );
    assert_eq!(refusal(&hello(&mut listener, 0.0, "hub", (1, 1))), Some(RefuseReason::Itself));
    assert_eq!(refusal(&hello(&mut listener, 0.0, "hub", (8, 1))), Some(RefuseReason::DuplicateId));
    let other = Identity::new("other", id("x"), Incarnation(7)).handshake();
    let outputs = receive(&mut listener, 0.0, route(7, 1), System::Hello(other));
    assert_eq!(refusal(&outputs), Some(RefuseReason::Cluster));
    assert!(listener.is_empty());
    assert_eq!(refusal(&hello(&mut listener, 0.0, "beta", (2, 1))), None);
    let outputs = hello(&mut listener, 0.0, "gamma", (3, 1));
    let node = id("gamma");
    let reason = RefuseReason::Capacity;
    assert_eq!(outputs[0], Output::Event(ListenerEvent::ClientRefused { node, reason }));
    assert_eq!(refusal(&outputs), Some(reason));
    // A full listener still accepts a new connection from a joined peer.
    assert_eq!(refusal(&hello(&mut listener, 1.0, "beta", (2, 2))), None);
}

/// Unknown routes must not be able to cause unbounded traffic or memory use.
#[test]
fn handshake_requests_to_unknown_routes_are_limited() {
    let mut listener = listener();
    assert_eq!(ping(&mut listener, 0.0, route(5, 1)).len(), 1);
    assert_eq!(ping(&mut listener, 0.999, route(5, 1)).len(), 0);
    assert_eq!(feed(&mut listener, 1.0, Input::Alive { route: route(5, 1) }).len(), 1);
    let asked: usize = (0..10_000).map(|n| ping(&mut listener, 1.5, route(6, n)).len()).sum();
    assert_eq!(asked, UNKNOWN_ROUTES_MAX - 1);
    assert_eq!(listener.unknown_routes.len(), UNKNOWN_ROUTES_MAX);
    assert_eq!(ping(&mut listener, 2.5, route(6, 9_999)).len(), 1, "expired entries free capacity");
}

/// A stale update must not overwrite a newer one; labels over the limits are ignored.
#[test]
fn labels_of_a_peer_follow_the_highest_revision() {
    let mut listener = listener();
    hello(&mut listener, 0.0, "beta", (2, 1));
    let mut update = |revision, value: &str| {
        let labels = Labels::from([("role".to_owned(), value.to_owned())]);
        let message = System::Labels(LabelsUpdate { revision, labels });
        let outputs = receive(&mut listener, 1.0, route(2, 1), message);
        (outputs.len(), listener.peer_at(route(2, 1)).unwrap().labels["role"].clone())
    };
    assert_eq!(update(2, "math"), (2, "math".to_owned()));
    assert_eq!(update(1, "old"), (0, "math".to_owned()));
    assert_eq!(update(2, "other"), (0, "math".to_owned()));
    assert_eq!(update(3, &"x".repeat(257)), (0, "math".to_owned()));
    assert_eq!(update(3, "text"), (2, "text".to_owned()));
}

/// Changes to our identity are sent to all joined peers, in the order of their ids.
#[test]
fn own_changes_are_sent_to_all_joined_peers() {
    let mut listener = listener();
    hello(&mut listener, 0.0, "gamma", (3, 1));
    hello(&mut listener, 0.0, "beta", (2, 1));
    let mut ours = identity("hub", 1);
    ours.set_labels(Labels::from([("role".to_owned(), "hub".to_owned())]));
    let outputs = feed(&mut listener, 1.0, Input::Identity(Arc::new(ours.clone())));
    let message = System::Labels(ours.labels_update());
    let to = |route| Output::Send { route, message: message.clone() };
    assert_eq!(outputs, [to(route(2, 1)), to(route(3, 1))]);
    ours.address = Some("tcp://10.0.0.1:1".parse().unwrap());
    let outputs = feed(&mut listener, 1.0, Input::Identity(Arc::new(ours.clone())));
    let welcome = System::Welcome(ours.handshake());
    assert_eq!(outputs[0], Output::Send { route: route(2, 1), message: welcome });
}

/// All peers get a goodbye and leave, and none can join until the node listens again.
#[test]
fn stopped_server_sends_goodbye_and_refuses_handshakes() {
    let mut listener = listener();
    hello(&mut listener, 0.0, "beta", (2, 1));
    let outputs = feed(&mut listener, 1.0, Input::Stop);
    assert_eq!(outputs[0], Output::Send { route: route(2, 1), message: System::Goodbye });
    assert_eq!(changes(&outputs), ["-beta stopped"]);
    let outputs = hello(&mut listener, 1.1, "beta", (2, 1));
    assert_eq!(refusal(&outputs), Some(RefuseReason::Stopping));
    assert_eq!(ping(&mut listener, 1.1, route(2, 1)), []);
    feed(&mut listener, 2.0, Input::Ready);
    assert_eq!(changes(&hello(&mut listener, 2.0, "beta", (2, 1))), ["+beta"]);
}

/// A lost route or a denial by the application removes a peer immediately.
#[test]
fn peers_leave_with_their_route_and_by_denial() {
    let mut listener = listener();
    for (node, incarnation) in [("a", 2), ("b", 3), ("c", 4)] {
        hello(&mut listener, 0.0, node, (incarnation, 1));
    }
    let outputs = feed(&mut listener, 1.0, Input::Unreachable { route: route(2, 1) });
    assert_eq!(changes(&outputs), ["-a connection_lost"]);
    let outputs = feed(&mut listener, 1.0, Input::Denied(BTreeSet::from([id("b"), id("z")])));
    assert_eq!(changes(&outputs), ["-b refused"]);
    assert_eq!(refusal(&outputs), Some(RefuseReason::Application));
    assert_eq!(changes(&feed(&mut listener, 1.0, Input::NotReady)), ["-c connection_lost"]);
    assert_eq!(listener.expiries.len(), 0, "no timer is left behind");
}

/// Any sequence of inputs keeps the tables consistent, and `Joined` and `Left` of each node
/// alternate. Routing and all observers rely on this.
#[test]
fn joined_and_left_alternate_for_any_sequence() {
    for seed in 0..200 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut listener = server_with(Options { peers_max: 3, ..Options::default() });
        let mut routable = BTreeSet::new();
        let mut now = 0.0;
        for _ in 0..300 {
            now += rng.f64() * 3.0;
            let route = route(rng.u64(1..6), rng.u64(0..2));
            let node = ["a", "b", "c", "d"][rng.usize(..4)];
            let input = match rng.u8(..10) {
                0..=3 => {
                    let handshake = identity(node, rng.u64(2..6)).handshake();
                    Input::System { route, message: System::Hello(handshake) }
                }
                4 => Input::System { route, message: System::Goodbye },
                5 => Input::Unreachable { route },
                6 => Input::Denied(BTreeSet::from([id(node)])),
                7 => Input::Timeout,
                _ => Input::Alive { route },
            };
            for output in feed(&mut listener, now, input) {
                match output {
                    Output::Joined { peer, .. } => assert!(routable.insert(peer.node)),
                    Output::Left { node, .. } => assert!(routable.remove(&node)),
                    _ => {}
                }
            }
            assert!(routable.iter().eq(listener.routes.keys()), "seed {seed}");
            assert_eq!(listener.expiries.len(), listener.peers.len());
            assert_eq!(listener.routes.len(), listener.peers.len());
            assert!(listener.len() <= 3);
        }
    }
}

/// A lost update is detected by the next ping and recovered from the following handshake.
#[test]
fn lost_peer_labels_are_requested_again() {
    let mut listener = listener();
    hello(&mut listener, 0.0, "beta", (2, 1));
    let at = route(2, 1);
    let ping = Ping { number: 1, revision: 1, ticks: 0 };
    let pong = Output::Send { route: at, message: System::Pong(Ping { revision: 0, ..ping }) };
    let again = Output::Send { route: at, message: System::HelloAgain };
    assert_eq!(receive(&mut listener, 1.0, at, System::Ping(ping)), [pong.clone(), again]);
    let mut theirs = identity("beta", 2);
    theirs.set_labels(Labels::from([("role".to_owned(), "math".to_owned())]));
    receive(&mut listener, 1.1, at, System::Hello(theirs.handshake()));
    assert_eq!(listener.peer_at(at).unwrap().labels["role"], "math");
    assert_eq!(
        receive(&mut listener, 2.0, at, System::Ping(ping)),
        [pong],
        "the labels are up to date"
    );
}

/// After a pause, the listener reads the dialer's abandoned connection and its new one in turn.
#[test]
fn handshake_of_an_older_connection_evicts_no_active_newer_one() {
    let mut listener = listener();
    assert_eq!(changes(&hello(&mut listener, 0.0, "a", (7, 256))), ["+a"]);
    assert_eq!(hello(&mut listener, 0.1, "a", (7, 1)), []);
    assert_eq!(changes(&hello(&mut listener, 5.0, "a", (7, 1))), ["-a connection_lost", "+a"]);
}
