//! Tests of the dialer, in virtual time.

#![expect(clippy::wildcard_enum_match_arm, reason = "tests match only the variants they check")]

use zmesh_base::Incarnation;
use zmesh_protocol::labels::Labels;

use super::*;
use crate::wire::handshake::Refusal;

fn secs(seconds: f64) -> Time {
    Time::from_start(Duration::from_secs_f64(seconds))
}

fn identity(node: &str, incarnation: u64) -> Identity {
    Identity::new("test", node.parse().unwrap(), Incarnation(incarnation))
}

fn dialer() -> Dialer {
    let rng = fastrand::Rng::with_seed(7);
    Dialer::new(Arc::new(identity("alpha", 1)), Heartbeat::balanced(), rng)
}

fn welcome(incarnation: u64) -> Input {
    Input::System(System::Welcome(identity("beta", incarnation).handshake()))
}

fn drain(dialer: &mut Dialer) -> Vec<Output> {
    std::iter::from_fn(|| dialer.poll_output()).collect()
}

fn feed(dialer: &mut Dialer, now: f64, input: Input) -> Vec<Output> {
    dialer.handle(secs(now), input);
    drain(dialer)
}

fn joined(now: f64) -> Dialer {
    let mut dialer = dialer();
    feed(&mut dialer, now, Input::Ready);
    feed(&mut dialer, now, welcome(2));
    assert!(dialer.listener().is_some());
    dialer
}

/// Runs the timer until `end` and returns the outputs with their times.
fn run(dialer: &mut Dialer, end: f64) -> Vec<(Time, Output)> {
    let mut log = Vec::new();
    while let Some(at) = dialer.poll_timeout().filter(|at| *at <= secs(end)) {
        dialer.handle(at, Input::Timeout);
        log.extend(drain(dialer).into_iter().map(|output| (at, output)));
    }
    log
}

fn lefts(outputs: &[Output]) -> Vec<LeaveReason> {
    let left = |output: &Output| match output {
        Output::Left(reason) => Some(*reason),
        _ => None,
    };
    outputs.iter().filter_map(left).collect()
}

fn server_left(reason: LeaveReason) -> Output {
    let node = "beta".parse().unwrap();
    Output::Event(DialerEvent::ServerLeft { node, reason })
}

/// Lifecycle of an upstream peer: connect, handshake, pings, then connection loss, whose effects
/// all occur at the same instant.
#[test]
fn upstream_peer_lives_from_welcome_to_lost_connection() {
    let mut dialer = dialer();
    let hello = System::Hello(identity("alpha", 1).handshake());
    assert_eq!(
        feed(&mut dialer, 0.0, Input::Ready),
        [Output::Event(DialerEvent::Ready), Output::Send(hello.clone())]
    );
    assert_eq!(dialer.listener(), None, "the listener has no name before its welcome");
    let beta = PeerInfo::from(identity("beta", 2).handshake());
    let node = beta.node.clone();
    assert_eq!(
        feed(&mut dialer, 0.1, welcome(2)),
        [Output::Joined(beta.clone()), Output::Event(DialerEvent::ServerJoined { node })]
    );
    assert_eq!(dialer.listener(), Some(&beta));
    let ping = |number| Output::Send(System::Ping(Ping { number, revision: 0, ticks: 0 }));
    // Pings are aligned to slots: one interval later, or slightly less.
    assert_eq!(run(&mut dialer, 4.5), [(secs(2.08), ping(1)), (secs(4.08), ping(2))]);
    assert_eq!(
        feed(&mut dialer, 5.0, Input::NotReady),
        [
            Output::Event(DialerEvent::NotReady),
            Output::Left(LeaveReason::ConnectionLost),
            server_left(LeaveReason::ConnectionLost),
        ]
    );
    assert_eq!(dialer.poll_timeout(), None, "pings stop with the connection");
    assert_eq!(
        feed(&mut dialer, 6.0, Input::Ready),
        [Output::Event(DialerEvent::Ready), Output::Send(hello)],
        "a reconnect is a new handshake"
    );
    assert!(matches!(feed(&mut dialer, 6.1, welcome(2))[0], Output::Joined(_)));
}

/// `NotReady`, `Closed` and `Goodbye` may all report the same failure, in any order.
#[test]
fn server_leaves_once_however_often_its_end_is_reported() {
    let goodbye = || Input::System(System::Goodbye);
    let closed = || Input::Closed { reason: "gone".into() };
    let not_ready = || Input::NotReady;
    let ends: [&dyn Fn() -> Input; 3] = [&goodbye, &closed, &not_ready];
    let reasons = [LeaveReason::Goodbye, LeaveReason::Closed, LeaveReason::ConnectionLost];
    for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
        let mut dialer = joined(0.0);
        let outputs: Vec<_> =
            order.iter().flat_map(|end| feed(&mut dialer, 1.0, ends[*end]())).collect();
        assert_eq!(lefts(&outputs), [reasons[order[0]]], "order {order:?}");
        assert_eq!(dialer.listener(), None);
    }
}

/// The listener times out exactly at the limit. The dialer then sends `Hello` every ping interval
/// until it is answered.
#[test]
fn silent_server_is_a_ghost_at_the_timeout_and_may_return() {
    let mut dialer = joined(0.0);
    feed(&mut dialer, 1.0, Input::System(System::Pong(Ping { number: 1, revision: 0, ticks: 0 })));
    assert!(run(&mut dialer, 10.999).iter().all(|(_, o)| matches!(o, Output::Send(_))));
    assert!(dialer.listener().is_some());
    let log = run(&mut dialer, 15.5);
    assert_eq!(log[0], (secs(11.0), Output::Left(LeaveReason::Ghost)));
    let hellos = log.iter().filter(|(_, o)| matches!(o, Output::Send(System::Hello(_))));
    let times: Vec<_> = hellos.map(|(at, _)| *at).collect();
    assert_eq!(times, [secs(11.0), secs(13.0), secs(15.0)]);
    assert!(matches!(feed(&mut dialer, 15.6, welcome(2))[0], Output::Joined(_)));
}

/// A busy listener must not be declared dead because its pongs queue behind other messages.
#[test]
fn any_envelope_counts_as_activity() {
    let mut dialer = joined(0.0);
    feed(&mut dialer, 9.0, Input::Alive);
    assert!(run(&mut dialer, 18.9).iter().all(|(_, o)| matches!(o, Output::Send(_))));
    assert_eq!(run(&mut dialer, 19.0)[0].1, Output::Left(LeaveReason::Ghost));
}

/// A process that was paused for a minute received nothing, which does not mean its listener is
/// dead.
#[test]
fn local_pause_does_not_time_out_the_server() {
    let mut dialer = joined(0.0);
    let outputs = feed(&mut dialer, 60.0, Input::Timeout);
    assert_eq!(outputs, [Output::Send(System::Ping(Ping { number: 1, revision: 0, ticks: 0 }))]);
    assert_eq!(lefts(&feed(&mut dialer, 61.999, Input::Timeout)), []);
    assert_eq!(lefts(&feed(&mut dialer, 62.0, Input::Timeout)), [LeaveReason::Ghost]);
}

/// Every unanswered handshake is reported, and retried with a capped exponential backoff.
#[test]
fn unanswered_handshake_is_reported_and_repeated() {
    let mut dialer = dialer();
    feed(&mut dialer, 0.0, Input::Ready);
    let log = run(&mut dialer, 300.0);
    let timed_out = |o: &Output| *o == Output::Event(DialerEvent::HandshakeTimeout);
    let reports: Vec<_> = log.iter().filter(|(_, o)| timed_out(o)).map(|(at, _)| *at).collect();
    assert_eq!(reports[0], secs(10.0));
    let gaps: Vec<_> = reports.windows(2).map(|pair| pair[1] - pair[0]).collect();
    assert!(gaps[0] >= Duration::from_secs(11) && gaps[0] <= Duration::from_secs(12));
    assert!(gaps.last().unwrap() >= &Duration::from_secs(15), "the backoff grows");
    assert!(gaps.iter().all(|gap| *gap <= Duration::from_secs(20)), "the backoff is capped");
    assert!(matches!(feed(&mut dialer, 301.0, welcome(2))[0], Output::Joined(_)));
}

/// Refusals that waiting cannot resolve are final. The others are retried; an id conflict is
/// retried within one ping interval.
#[test]
fn refusals_are_final_or_retried_by_their_reason() {
    use RefuseReason as R;
    for (reason, waits) in [
        (R::Cluster, None),
        (R::Itself, None),
        (R::Malformed, None),
        (R::Version, None),
        (R::DuplicateId, Some((1.0, 2.0))),
        (R::Application, Some((15.0, 30.0))),
        (R::Capacity, Some((15.0, 30.0))),
        (R::Stale, Some((15.0, 30.0))),
        (R::Stopping, Some((15.0, 30.0))),
    ] {
        let mut dialer = dialer();
        feed(&mut dialer, 0.0, Input::Ready);
        let refuse = Input::System(System::Refuse(Refusal { reason }));
        let outputs = feed(&mut dialer, 0.0, refuse);
        assert_eq!(outputs[0], Output::Event(DialerEvent::Refused { reason }));
        match waits {
            None => {
                assert_eq!(outputs[1], Output::GiveUp(reason));
                assert!(dialer.is_ended() && dialer.poll_timeout().is_none());
                assert_eq!(feed(&mut dialer, 1.0, Input::Ready), []);
            }
            Some((least, most)) => {
                let at = dialer.poll_timeout().unwrap();
                assert!(at >= secs(least) && at <= secs(most), "{reason:?} waits until {at}");
                let hello = &run(&mut dialer, most)[0].1;
                assert!(matches!(hello, Output::Send(System::Hello(_))), "{reason:?}");
            }
        }
    }
}

/// The dialer validates the listener's handshake too, and notifies a listener that it refuses.
#[test]
fn unacceptable_welcome_is_refused_here() {
    for (handshake, reason) in [
        (Identity::new("other", "beta".parse().unwrap(), Incarnation(2)).handshake(), "Cluster"),
        (Handshake { version: 2, ..identity("beta", 2).handshake() }, "Version"),
        (identity("alpha", 1).handshake(), "Itself"),
        (Handshake { incarnation: Incarnation(0), ..identity("beta", 2).handshake() }, "Malformed"),
    ] {
        let mut dialer = dialer();
        feed(&mut dialer, 0.0, Input::Ready);
        let outputs = feed(&mut dialer, 0.1, Input::System(System::Welcome(handshake)));
        assert_eq!(outputs[0], Output::Send(System::Goodbye));
        let Some(Output::GiveUp(given)) = outputs.last() else { panic!("{outputs:?}") };
        assert_eq!(format!("{given:?}"), reason);
    }
}

/// A repeated welcome changes nothing; a welcome from another incarnation is a new listener.
#[test]
fn second_welcome_is_harmless_and_a_restart_is_not() {
    let mut dialer = joined(0.0);
    assert_eq!(feed(&mut dialer, 1.0, welcome(2)), []);
    let outputs = feed(&mut dialer, 2.0, welcome(3));
    assert_eq!(outputs[0], Output::Left(LeaveReason::Superseded));
    assert!(matches!(&outputs[2], Output::Joined(info) if info.incarnation == Incarnation(3)));
    assert_eq!(dialer.listener().map(|listener| listener.incarnation), Some(Incarnation(3)));
}

/// `HelloAgain` repeats the handshake without leaving, at a limited rate. A listener that never
/// welcomes us still times out.
#[test]
fn hello_again_is_answered_but_does_not_count_as_activity() {
    let mut dialer = joined(0.0);
    let again = || Input::System(System::HelloAgain);
    assert!(matches!(feed(&mut dialer, 3.0, again())[..], [Output::Send(System::Hello(_))]));
    assert_eq!(feed(&mut dialer, 3.9, again()), []);
    assert!(matches!(feed(&mut dialer, 4.0, again())[..], [Output::Send(System::Hello(_))]));
    assert_eq!(run(&mut dialer, 10.0).last().unwrap().0, secs(10.0));
    assert_eq!(dialer.listener(), None);
}

/// A stale update must not overwrite a newer one; a revision reset by a welcome is not stale.
#[test]
fn labels_of_the_server_follow_the_highest_revision() {
    let mut dialer = joined(0.0);
    let update = |revision, value: &str| {
        let labels = Labels::from([("role".to_owned(), value.to_owned())]);
        Input::System(System::Labels(LabelsUpdate { revision, labels }))
    };
    let outputs = feed(&mut dialer, 1.0, update(2, "math"));
    assert!(matches!(&outputs[0], Output::Labels(info) if info.labels["role"] == "math"));
    assert_eq!(feed(&mut dialer, 1.0, update(1, "old")), []);
    assert_eq!(feed(&mut dialer, 1.0, update(2, "other")), []);
    assert_eq!(dialer.listener().unwrap().labels["role"], "math");
    let too_long = "x".repeat(257);
    assert_eq!(feed(&mut dialer, 1.0, update(3, &too_long)), []);
}

/// Labels that change during the handshake must still reach the listener.
#[test]
fn own_labels_reach_the_server_whenever_they_change() {
    let mut dialer = dialer();
    feed(&mut dialer, 0.0, Input::Ready);
    let mut ours = identity("alpha", 1);
    ours.set_labels(Labels::from([("role".to_owned(), "a".to_owned())]));
    assert_eq!(feed(&mut dialer, 0.1, Input::Identity(Arc::new(ours.clone()))), []);
    let outputs = feed(&mut dialer, 0.2, welcome(2));
    assert_eq!(outputs.last(), Some(&Output::Send(System::Labels(ours.labels_update()))));
    ours.set_labels(Labels::new());
    let outputs = feed(&mut dialer, 0.3, Input::Identity(Arc::new(ours.clone())));
    assert_eq!(outputs, [Output::Send(System::Labels(ours.labels_update()))]);
    ours.address = Some("tcp://10.0.0.1:1".parse().unwrap());
    let outputs = feed(&mut dialer, 0.4, Input::Identity(Arc::new(ours.clone())));
    assert_eq!(outputs, [Output::Send(System::Hello(ours.handshake()))]);
}

/// A stopped link sends a goodbye, so that the listener need not wait, and nothing after it.
#[test]
fn stop_sends_goodbye_and_ends_the_link() {
    let mut dialer = joined(0.0);
    assert_eq!(
        feed(&mut dialer, 1.0, Input::Stop),
        [
            Output::Send(System::Goodbye),
            Output::Left(LeaveReason::Stopped),
            server_left(LeaveReason::Stopped),
        ]
    );
    assert_eq!(feed(&mut dialer, 1.0, Input::Stop), []);
    assert_eq!(feed(&mut dialer, 1.0, Input::Ready), []);
    assert_eq!(dialer.poll_timeout(), None);
}

/// A lost update is detected by the next pong and recovered from the following welcome.
#[test]
fn lost_server_labels_are_requested_again() {
    let mut dialer = joined(0.0);
    let pong = |revision| Input::System(System::Pong(Ping { number: 1, revision, ticks: 0 }));
    assert_eq!(feed(&mut dialer, 2.0, pong(0)), []);
    let hello = System::Hello(identity("alpha", 1).handshake());
    assert_eq!(feed(&mut dialer, 4.0, pong(1)), [Output::Send(hello)]);
    let mut theirs = identity("beta", 2);
    theirs.set_labels(Labels::from([("role".to_owned(), "math".to_owned())]));
    feed(&mut dialer, 4.1, Input::System(System::Welcome(theirs.handshake())));
    assert_eq!(dialer.listener().unwrap().labels["role"], "math");
    assert_eq!(feed(&mut dialer, 6.0, pong(1)), [], "the labels are up to date");
}

#[test]
fn refused_namesake_lets_the_holder_return_to_a_restarted_listener_first() {
    let mut dialer = dialer();
    feed(&mut dialer, 0.0, Input::Ready);
    let refusal = Refusal { reason: RefuseReason::DuplicateId };
    feed(&mut dialer, 0.0, Input::System(System::Refuse(refusal)));
    feed(&mut dialer, 0.5, Input::NotReady);
    assert_eq!(feed(&mut dialer, 1.0, Input::Ready), [Output::Event(DialerEvent::Ready)]);
    let hello = Output::Send(System::Hello(identity("alpha", 1).handshake()));
    assert_eq!(run(&mut dialer, 3.0), [(secs(3.0), hello)]);
}
