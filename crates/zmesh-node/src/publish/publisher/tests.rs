//! Tests of recipient selection and loss counting.

use std::collections::BTreeSet;

use bytes::Bytes;
use proptest::prelude::*;
use zmesh_protocol::headers::Headers;
use zmesh_protocol::subject::Subject;

use super::*;
use crate::publish::wire::{Acknowledgement, Publication, PublishEnvelope};

fn secs(seconds: u64) -> Time {
    Time::from_start(Duration::from_secs(seconds))
}

fn node(name: &str) -> NodeId {
    name.parse().unwrap()
}

fn link(incarnation: u64) -> LinkedNode {
    LinkedNode {
        incarnation: Incarnation(incarnation),
        subscribes: 1,
        distance: Distance::default(),
        takes_batches: true,
        is_idle: false,
    }
}

fn wanted(id: u64, pattern: &str) -> Wanted {
    Wanted {
        prefix: Box::default(),
        id,
        pattern: pattern.into(),
        group: "".into(),
        echo: false,
        wait_ms: 0,
        messages_max: 2,
        bytes_max: 100,
        counts: SentCounts::default(),
    }
}

fn waiting(id: u64, pattern: &str) -> Wanted {
    Wanted { wait_ms: 1_000, ..wanted(id, pattern) }
}

fn everything(added: Vec<Wanted>) -> Interest {
    Interest { revision: 1, added, ..Interest::default() }
}

/// A publisher with these subscriptions, each from a different node.
fn publisher(subscriptions: &[(&str, Wanted)]) -> Publisher {
    let mut publisher = Publisher::default();
    for (name, wanted) in subscriptions {
        let answer =
            publisher.apply(secs(0), &node(name), link(1), everything(vec![wanted.clone()]));
        assert!(matches!(answer, Ok(Answer::Known(..))));
    }
    publisher
}

fn content(subject: &str, bytes: usize) -> Publication {
    let subject = Subject::new(subject).unwrap();
    Publication { subject, payload: vec![0; bytes].into(), ..Publication::default() }
}

/// Publishes a message of ten bytes; returns its recipients, and the deadline for the remaining
/// ones.
fn publish(publisher: &mut Publisher, now: Time, subject: &str) -> (Vec<String>, Option<Time>) {
    let (got, offer) = send(publisher, now, "me", &content(subject, 10));
    (got, offer.and_then(|mut offer| publisher.wait_until(now, &mut offer)))
}

/// Sends a batch of one message; returns its recipients, and its offer if some remain.
fn send(
    publisher: &mut Publisher,
    now: Time,
    from: &str,
    content: &Publication,
) -> (Vec<String>, Option<Box<OfferedMessage>>) {
    let from = node(from);
    publisher.begin(now, &from);
    let offer = match publisher.offer(content, &Origin::of(&from)).unwrap() {
        Offered::Sent(_) => None,
        Offered::Waiting(offer) => Some(offer),
    };
    let got = seal(publisher, now, |_| SentTick::Yes);
    (Vec::from_iter(got.into_iter().map(|(subscription, _)| subscription)), offer)
}

/// Sends the open batch, and returns what each subscription reads.
fn seal(
    publisher: &mut Publisher,
    now: Time,
    result: impl Fn(&NodeId) -> SentTick,
) -> Vec<(String, Publication)> {
    let mut got = Vec::new();
    let mut read = |OutgoingTick { node, position, tick }: &OutgoingTick<'_>| {
        let Some(shared) = tick.shared.as_ref().filter(|_| result(node) == SentTick::Yes) else {
            return result(node);
        };
        let bytes = [&tick.head(Incarnation(1), *position)[..], &shared.content.tail].concat();
        let envelope = PublishEnvelope::decode_burst(bytes.into()).unwrap();
        for (at, (id, _)) in envelope.targets.iter().enumerate() {
            let selection = envelope.selections.get(at);
            let all = envelope.contents.iter().enumerate();
            let own = all.filter(|(position, _)| selection.is_none_or(|it| it.contains(*position)));
            got.extend(own.map(|(_, content)| (format!("{node}{id}"), content.clone())));
        }
        SentTick::Yes
    };
    let ready = publisher.seal(now, &node("me"));
    publisher.send_ticks(now, ready, |ticks| ticks.iter().map(&mut read).collect());
    got
}

fn lost(publisher: &Publisher) -> Vec<u64> {
    publisher.subscribers().iter().map(|subscriber| subscriber.lost).collect()
}

#[test]
fn every_matching_subscription_gets_a_message_once() {
    let mut publisher = publisher(&[("a", wanted(1, "x.*")), ("b", wanted(1, "x.y"))]);
    let more =
        Interest { base: 1, revision: 3, added: vec![wanted(3, ">")], ..Interest::default() };
    assert!(matches!(publisher.apply(secs(0), &node("b"), link(1), more), Ok(Answer::Known(..))));
    assert_eq!(publish(&mut publisher, secs(0), "x.y").0, ["a1", "b1", "b3"]);
    assert_eq!(publish(&mut publisher, secs(0), "y").0, ["b3"]);
    let less = Interest { base: 3, revision: 4, removed: vec![1, 3], ..Interest::default() };
    assert!(publisher.apply(secs(0), &node("b"), link(1), less).is_ok());
    assert_eq!(publish(&mut publisher, secs(0), "x.y").0, ["a1"]);
    assert_eq!(publisher.served, 1);
}

/// The echo rule also applies to a message that this node relays for another node.
#[test]
fn own_messages_are_delivered_only_with_echo() {
    let echo = Wanted { echo: true, ..wanted(1, "x") };
    let mut publisher = publisher(&[("a", wanted(1, "x")), ("b", echo), ("me", wanted(1, "x"))]);
    for (from, expected) in [("me", ["a1", "b1"]), ("a", ["b1", "me1"])] {
        assert_eq!(send(&mut publisher, secs(0), from, &content("x", 10)).0, expected);
    }
    assert_eq!(send(&mut publisher, secs(0), "b", &content("x", 10)).0, ["a1", "b1", "me1"]);
}

/// Applying a delta to the wrong base would lose subscriptions.
#[test]
fn delta_with_a_wrong_base_requests_the_full_list() {
    let mut publisher = publisher(&[("a", wanted(1, "x"))]);
    let later = Interest { base: 2, revision: 3, ..Interest::default() };
    for (name, incarnation) in [("a", 1), ("a", 2), ("b", 1)] {
        let answer = publisher.apply(secs(0), &node(name), link(incarnation), later.clone());
        assert!(matches!(answer, Ok(Answer::Unknown)), "{name} {incarnation}");
    }
}

/// Losses are counted during a disconnect and reported on return. A subscriber that does not return
/// is dropped.
#[test]
fn subscriber_without_a_link_is_remembered_for_a_while() {
    let mut publisher = publisher(&[("a", wanted(1, "x"))]);
    publish(&mut publisher, secs(0), "x");
    publisher.linked(secs(1), &SmallMap::new());
    assert_eq!(publish(&mut publisher, secs(1), "x"), (Vec::new(), None));
    assert_eq!(publish(&mut publisher, secs(1), "x"), (Vec::new(), None));
    let back = everything(vec![wanted(1, "x")]);
    let answer = publisher.apply(secs(0), &node("a"), link(1), back.clone()).unwrap();
    let continuity =
        Some(Continuity { epoch: 1, idle: Some(Duration::ZERO), ..Continuity::default() });
    assert_eq!(answer, Answer::Known(vec![(1, SentCounts { sent: 1, dropped: 2 })], continuity));
    assert_eq!(publish(&mut publisher, secs(1), "x").0, ["a1"]);

    publisher.linked(secs(2), &SmallMap::new());
    publisher.linked(secs(301), &SmallMap::new());
    assert_eq!(publisher.served, 1);
    publisher.linked(secs(302), &SmallMap::new());
    assert_eq!((publisher.served, publisher.peers.len()), (0, 0));

    // A new process of the same name has nothing to do with the old one.
    publisher.apply(secs(0), &node("a"), link(1), back).unwrap();
    publisher.linked(secs(303), &[(node("a"), link(2))].into());
    assert_eq!(publish(&mut publisher, secs(303), "x").0, [""; 0]);
}

/// The first messages to a newly joined node are not lost while its subscriptions are in transit.
#[test]
fn messages_wait_for_the_subscriptions_of_a_new_node() {
    let mut publisher = Publisher::default();
    let silent = LinkedNode { subscribes: 0, ..link(1) };
    let linked = [(node("a"), link(1)), (node("b"), silent)].into();
    publisher.linked(secs(0), &linked);
    assert_eq!(publisher.expects_until(secs(0)), Some(secs(1)));
    assert_eq!(publisher.expects_until(secs(1)), None, "not for ever");
    publisher.apply(secs(0), &node("a"), link(1), everything(vec![wanted(1, "x")])).unwrap();
    publisher.linked(secs(0), &linked);
    assert_eq!(publisher.expects_until(secs(0)), None);
    // The node may have added subscriptions while it had no link.
    publisher.linked(secs(5), &SmallMap::new());
    assert_eq!(publisher.expects_until(secs(5)), None);
    publisher.linked(secs(6), &linked);
    assert_eq!(publisher.expects_until(secs(6)), Some(secs(7)));
}

/// A publisher waits only once for a subscriber that consumes nothing.
#[test]
fn publisher_waits_for_a_blocking_subscriber_up_to_a_limit() {
    let mut publisher = publisher(&[("a", waiting(1, "x")), ("b", wanted(1, "x"))]);
    for _ in 0..2 {
        assert_eq!(publish(&mut publisher, secs(0), "x").0, ["a1", "b1"]);
    }
    let (got, offer) = send(&mut publisher, secs(0), "me", &content("x", 10));
    let mut offer = offer.unwrap();
    assert_eq!(got, ["b1"]);
    assert_eq!(publisher.wait_until(secs(0), &mut offer), Some(secs(1)));
    assert_eq!(publisher.wait_until(secs(1), &mut offer), None);
    assert_eq!(lost(&publisher), [1, 0]);
    assert_eq!(publish(&mut publisher, secs(2), "x"), (vec!["b1".to_owned()], None));

    let taken = |taken| ReadProgress { id: 1, taken, lost: 0 };
    let progress =
        |taken| Interest { base: 1, revision: 1, progress: vec![taken], ..Interest::default() };
    publisher.apply(secs(0), &node("a"), link(1), progress(taken(1))).unwrap();
    assert_eq!(publish(&mut publisher, secs(2), "x").0, ["a1", "b1"]);
    assert_eq!(publish(&mut publisher, secs(2), "x").1, Some(secs(3)), "waited for again");
    // Stale reports, and reports about messages that were never sent, change nothing.
    for wrong in [0, 99] {
        publisher.apply(secs(0), &node("a"), link(1), progress(taken(wrong))).unwrap();
    }
    assert_eq!(publish(&mut publisher, secs(3), "x").0, ["b1"]);
}

/// Bytes are limited as well, but one message is always allowed.
#[test]
fn outstanding_bytes_have_a_limit() {
    let many = Wanted { messages_max: 100, bytes_max: 25, ..waiting(1, "x") };
    let mut publisher = publisher(&[("a", many)]);
    assert_eq!(publish(&mut publisher, secs(0), "x").0, ["a1"]);
    assert_eq!(publish(&mut publisher, secs(0), "x").0, ["a1"]);
    assert_eq!(publish(&mut publisher, secs(0), "x").0, [""; 0]);
    let large = Wanted { bytes_max: 1, ..waiting(1, "x") };
    let mut publisher = self::publisher(&[("a", large)]);
    assert_eq!(publish(&mut publisher, secs(0), "x").0, ["a1"]);
}

/// A queue group is served round-robin, skipping subscriptions without capacity or link.
#[test]
fn one_subscription_of_a_queue_group_gets_a_message() {
    let member = |wanted: Wanted| Wanted { group: "g".into(), ..wanted };
    let members = [
        ("a", member(waiting(1, "x"))),
        ("b", member(wanted(1, ">"))),
        ("c", member(wanted(1, "x"))),
        ("d", wanted(1, "x")),
    ];
    let mut publisher = publisher(&members);
    let mut got: Vec<_> = (0..6).flat_map(|_| publish(&mut publisher, secs(0), "x").0).collect();
    got.sort();
    let expected = ["a1", "a1", "b1", "b1", "c1", "c1", "d1", "d1", "d1", "d1", "d1", "d1"];
    assert_eq!(got, expected);
    // a has no capacity left, and c leaves.
    let linked = ["a", "b", "d"].map(|name| (node(name), link(1)));
    publisher.linked(secs(0), &linked.into());
    for _ in 0..5 {
        assert_eq!(publish(&mut publisher, secs(0), "x").0, ["b1", "d1"]);
    }
    // Then b leaves too: only a is left, and the publisher waits for it.
    publisher.linked(secs(0), &["a", "d"].map(|name| (node(name), link(1))).into());
    let (got, offer) = send(&mut publisher, secs(0), "me", &content("x", 10));
    let mut offer = offer.unwrap();
    assert_eq!(got, ["d1"]);
    assert_eq!(publisher.wait_until(secs(0), &mut offer), Some(secs(1)));
    publisher.abandon(secs(0), &mut offer);
    assert_eq!(lost(&publisher).iter().sum::<u64>(), 1, "one message, one loss");
}

fn member(group: &str, pattern: &str) -> Wanted {
    Wanted { group: group.into(), ..wanted(1, pattern) }
}

#[test]
fn each_queue_group_balances_by_itself() {
    let x = member("g", "x");
    let y = member("h", "y");
    let mut publisher = publisher(&[("a", x.clone()), ("b", x), ("c", y.clone()), ("d", y)]);
    for subject in ["x", "y"].repeat(10) {
        publish(&mut publisher, secs(0), subject);
    }
    assert!(publisher.subscribers().iter().all(|member| member.sent == 5));
}

/// Programs that each publish a single message must not all choose the same member.
#[test]
fn publishers_start_with_different_members() {
    let first = |seed| {
        let members = ["a", "b", "c"].map(|name| (name, member("g", "x")));
        publish(&mut Publisher { seed, ..publisher(&members) }, secs(0), "x").0
    };
    assert_eq!((0..32).flat_map(first).collect::<BTreeSet<_>>().len(), 3);
}

#[test]
fn queue_group_prefers_the_zone_and_then_the_site() {
    let nearest_first =
        [("d", false, false), ("c", false, true), ("b", true, false), ("a", true, true)];
    let mut publisher = publisher(&nearest_first.map(|(name, ..)| (name, member("g", "x"))));
    for gone in 0..4 {
        let linked = nearest_first[gone..].iter().map(|&(name, is_other_zone, is_other_site)| {
            (
                node(name),
                LinkedNode { distance: Distance { is_other_zone, is_other_site }, ..link(1) },
            )
        });
        publisher.linked(secs(0), &linked.collect());
        let nearest = format!("{}1", nearest_first[gone].0);
        (0..3)
            .for_each(|_| assert_eq!(publish(&mut publisher, secs(0), "x").0, [nearest.as_str()]));
    }
}

#[test]
fn first_member_to_return_gets_the_losses_of_its_queue_group() {
    for order in [["a", "b"], ["b", "a"]] {
        let mut publisher = publisher(&order.map(|name| (name, member("g", "x"))));
        publisher.linked(secs(0), &SmallMap::new());
        (0..5).for_each(|_| assert_eq!(publish(&mut publisher, secs(0), "x"), (Vec::new(), None)));
        let dropped = order.map(|name| {
            let back = everything(vec![member("g", "x")]);
            let answer = publisher.apply(secs(0), &node(name), link(1), back);
            let Ok(Answer::Known(counts, _)) = answer else { panic!("{answer:?}") };
            counts[0].1.dropped
        });
        assert_eq!((dropped, publisher.totals.dropped), ([5, 0], 5));
    }
}

/// The refusal is fast and leaves no state.
#[test]
fn invalid_interest_is_refused_as_a_whole() {
    let mut publisher = publisher(&[("a", wanted(1, "x"))]);
    let many = (1..=SUBSCRIPTIONS_MAX as u64 + 1).map(|id| wanted(id, "y")).collect();
    let mut refused = |added| {
        let answer = publisher.apply(secs(0), &node("b"), link(1), everything(added));
        (answer.unwrap_err().to_string(), publisher.served, publisher.peers.len())
    };
    assert_eq!(refused(many), ("a node may have 200000 subscriptions".to_owned(), 1, 1));
    let (text, ..) = refused(vec![wanted(1, "y"), wanted(2, "_kv.>")]);
    assert_eq!(text, "subjects that start with '_' are reserved for the system");
    let (text, served, peers) = refused(vec![wanted(1, "y"), wanted(2, "a..b")]);
    assert_eq!((text.as_str(), served, peers), ("a subject may not have an empty word", 1, 1));
}

#[test]
fn only_a_starting_publisher_waits_longer_for_a_long_list_of_subscriptions() {
    for (linked, until) in [(0, 16), (60, 61)] {
        let mut publisher = Publisher::new(1);
        let gateway = LinkedNode { subscribes: 16, ..link(1) };
        publisher.linked(secs(linked), &[(node("gateway"), gateway)].into());
        assert_eq!(publisher.expects_until(secs(linked)), Some(secs(until)));
    }
}

#[test]
fn starting_publisher_waits_longer_for_many_subscribers() {
    let mut publisher = Publisher::new(1);
    publisher
        .linked(secs(0), &(0..500).map(|number| (node(&format!("s{number}")), link(1))).collect());
    assert_eq!(publisher.expects_until(secs(0)), Some(secs(6)));
}

/// A publisher with a pool of 100 kB, whose nodes each subscribe to their own name and to `all`.
fn acknowledged_publisher(names: &[&str]) -> Publisher {
    let mut publisher = Publisher::default();
    publisher.pool.bytes_max = 100_000;
    for name in names {
        let added = vec![wanted(1, name), wanted(2, "all")];
        let interest = Interest { supports_bursts: true, ..everything(added) };
        publisher.apply(secs(0), &node(name), link(1), interest).unwrap();
    }
    publisher
}

/// Publishes messages of 10 kB.
fn publish_large(publisher: &mut Publisher, subject: &str, count: usize) {
    for _ in 0..count {
        send(publisher, secs(0), "me", &content(subject, 10_000));
        publisher.limit_pool();
    }
}

/// The numbers of the ticks that are sent, with `!` for a notice, and the requests.
fn deliver(publisher: &mut Publisher, now: Time) -> (String, Vec<AckRequest>) {
    let mut ticks = Vec::new();
    let mut requests = Vec::new();
    let mut note = |OutgoingTick { position, tick, .. }: &OutgoingTick<'_>| {
        ticks.push(format!("{}{}", position.number, if tick.shared.is_some() { "" } else { "!" }));
        SentTick::Yes
    };
    let send = |alike: &[OutgoingTick<'_>]| alike.iter().map(&mut note).collect();
    publisher.deliver(now, send, |request| requests.push(request));
    (ticks.join(" "), requests)
}

fn received(received: u64) -> Result<Acknowledgement, AckFailure> {
    Ok(Acknowledgement { received, ..Acknowledgement::default() })
}

#[test]
fn only_a_reply_makes_ticks_be_repeated_or_forgotten() {
    let mut publisher = acknowledged_publisher(&["a"]);
    publish_large(&mut publisher, "a", 3);
    for (second, reply, repeated) in
        [(1, Err(AckFailure::TimedOut), ""), (1_000, received(1), "2 3"), (2_000, received(3), "")]
    {
        let requests = deliver(&mut publisher, secs(second)).1;
        publisher.answered(secs(second), &requests[0], reply);
        let (ticks, requests) = deliver(&mut publisher, secs(second + 1));
        assert_eq!(ticks, repeated);
        requests
            .iter()
            .for_each(|it| publisher.answered(secs(second), it, Err(AckFailure::TimedOut)));
    }
    assert_eq!((publisher.pool.used(), publisher.totals.sent), (0, 3));
    assert_eq!(publisher.due(), None);
}

#[test]
fn pool_evicts_from_its_largest_user_and_counts_a_shared_message_once() {
    let names = ["a", "b", "c", "d"];
    let mut publisher = acknowledged_publisher(&names);
    publisher.linked(secs(0), &SmallMap::new());
    publish_large(&mut publisher, "all", 3);
    publish_large(&mut publisher, "a", 1);
    publish_large(&mut publisher, "b", 50);
    let kept = names.map(|name| publisher.peers[&node(name)].outbox.bytes() / 10_000);
    assert_eq!(kept, [4, 5, 3, 3]);
    assert_eq!(publisher.totals.dropped, 48);
    publisher.linked(secs(1), &[(node("b"), link(1))].into());
    let (ticks, requests) = deliver(&mut publisher, secs(1));
    assert_eq!(ticks, "48! 49 50 51 52 53");
    assert_eq!(requests.last().unwrap().position.floor, 47);
}

/// Otherwise the stream would never get past it.
#[test]
fn tick_that_is_too_large_for_its_node_becomes_a_notice() {
    let mut publisher = acknowledged_publisher(&["a"]);
    publish_large(&mut publisher, "a", 1);
    publish(&mut publisher, secs(0), "a");
    let requests = deliver(&mut publisher, secs(1)).1;
    let reply = Acknowledgement { bytes_max: Some(5_000), ..Acknowledgement::default() };
    publisher.answered(secs(1), &requests[0], Ok(reply));
    assert_eq!(deliver(&mut publisher, secs(2)).0, "1! 2");
}

#[test]
fn client_without_receipts_gets_the_unconfirmed_ticks_again_when_it_returns() {
    let mut publisher = acknowledged_publisher(&["a"]);
    publish_large(&mut publisher, "a", 2);
    publisher.linked(secs(0), &SmallMap::new());
    publish_large(&mut publisher, "a", 1);
    publisher.linked(secs(1), &[(node("a"), link(1))].into());
    let (ticks, requests) = deliver(&mut publisher, secs(1));
    assert_eq!(ticks, "");
    publisher.answered(secs(1), &requests[0], Err(AckFailure::Unsupported));
    assert_eq!(deliver(&mut publisher, secs(1)).0, "1 2 3");
}

/// A node that was silent before its link ended may only pause, and is waited for each time.
#[test]
fn crashed_subscriber_delays_only_the_first_flush() {
    for (was_silent, second_until) in [(false, None), (true, Some(secs(11)))] {
        let mut publisher = acknowledged_publisher(&["a"]);
        publish_large(&mut publisher, "a", 1);
        let requests = deliver(&mut publisher, secs(1)).1;
        let why = if was_silent { AckFailure::TimedOut } else { AckFailure::Failed };
        publisher.answered(secs(1), &requests[0], Err(why));
        publisher.linked(secs(1), &SmallMap::new());
        let limit = Duration::from_secs(5);
        let mut first = publisher.begin_flush(secs(1), &node("me"), FlushOf::All, limit);
        assert_eq!(publisher.poll_flush(secs(1), &mut first), Some(secs(6)));
        assert_eq!(publisher.poll_flush(secs(6), &mut first), None);
        assert_eq!(first.unconfirmed, [node("a")]);
        let mut second = publisher.begin_flush(secs(6), &node("me"), FlushOf::All, limit);
        assert_eq!(publisher.poll_flush(secs(6), &mut second), second_until);
    }
}

/// Its link may be full for long, so the member must not be given the group's later messages.
#[test]
fn queue_group_avoids_a_member_whose_link_is_full() {
    let mut publisher = Publisher::default();
    publisher.pool.bytes_max = 100_000;
    for name in ["a", "b"] {
        let interest = Interest { supports_bursts: true, ..everything(vec![member("g", "x")]) };
        publisher.apply(secs(0), &node(name), link(1), interest).unwrap();
    }
    let me = node("me");
    let result = |to: &NodeId| if *to == node("b") { SentTick::Full } else { SentTick::Yes };
    for _ in 0..10 {
        publisher.begin(secs(0), &me);
        publisher.offer(&content("x", 10), &Origin::of(&me)).unwrap();
        seal(&mut publisher, secs(0), result);
    }
    assert_eq!(Vec::from_iter(publisher.subscribers().iter().map(|it| it.sent)), [9, 1]);
}

proptest! {
    /// However the messages are cut into batches, a subscription gets exactly those that match, in
    /// order, and the members of a queue group get them between them.
    #[test]
    fn batches_change_nothing_for_subscriptions(
        subscriptions in prop::collection::vec(
            ("[a-c]", "(x|y|x[.]a|x[.][*]|[*][.]a|>)", "(|||g|h)"),
            1..10,
        ),
        messages in prop::collection::vec(
            ("(x|y|x[.]a|x[.]b|y[.]a)", prop::option::of("[12]"), 0..40_u8),
            1..700,
        ),
    ) {
        let mut publisher = Publisher::default();
        let subscriptions = Vec::from_iter((1..).zip(subscriptions));
        for name in ["a", "b", "c"] {
            let own = subscriptions.iter().filter(|(_, (node, ..))| node == name);
            let added = own.map(|(id, (_, pattern, group))| Wanted { id: *id, ..member(group, pattern) });
            publisher.apply(secs(0), &node(name), link(1), everything(added.collect())).unwrap();
        }
        let me = node("me");
        let mut published = Vec::new();
        let mut got = Vec::new();
        for (number, (subject, header, luck)) in (0_u16..).zip(messages) {
            let padding = vec![0; if luck == 1 { 40_000 } else { luck.into() }];
            let payload = Bytes::from([&number.to_le_bytes()[..], &padding].concat());
            let headers = Headers::from_pairs(header.map(|value| ("k", value))).unwrap();
            let content = Publication { payload, headers, ..content(&subject, 0) };
            if luck == 0 || publisher.offer(&content, &Origin::of(&me)).is_none() {
                got.extend(seal(&mut publisher, secs(0), |_| SentTick::Yes));
                publisher.begin(secs(0), &me);
                publisher.offer(&content, &Origin::of(&me)).unwrap();
            }
            published.push(content);
        }
        got.extend(seal(&mut publisher, secs(0), |_| SentTick::Yes));

        // A subscription without a queue group is like a group of its own.
        let mut groups: BTreeMap<String, Vec<(String, Pattern)>> = BTreeMap::new();
        for (id, (node, pattern, group)) in subscriptions {
            let name = format!("{node}{id}");
            let group = if group.is_empty() { name.clone() } else { group };
            groups.entry(group).or_default().push((name, Pattern::new(&pattern).unwrap()));
        }
        let number = |content: &&Publication| u16::from_le_bytes([content.payload[0], content.payload[1]]);
        for members in groups.values() {
            let mut all = Vec::new();
            for (name, pattern) in members {
                let own = Vec::from_iter(got.iter().filter(|it| it.0 == *name).map(|it| &it.1));
                prop_assert!(own.iter().is_sorted_by_key(number));
                prop_assert!(own.iter().all(|it| pattern.matches(it.subject.as_str())));
                all.extend(own);
            }
            all.sort_by_key(number);
            let matches = |it: &&Publication| members.iter().any(|(_, pattern)| pattern.matches(it.subject.as_str()));
            prop_assert!(all.into_iter().eq(published.iter().filter(matches)));
        }
    }
}
