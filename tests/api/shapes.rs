//! Messages of all shapes in one stream, over real sockets, directly and through a relay. However
//! they are batched, each arrives as if it had been sent alone.

use std::sync::Arc;

use futures_util::future::join_all;
use parking_lot::Mutex;
use zmesh::publish::{OnSlow, Subscription};
use zmesh::{HandlerError, Node, Peer};
use zmesh_testkit::publications::{Published, Seen, publish};
use zmesh_testkit::waiting::{DEADLINE, until};

const MESSAGES: u64 = 3_000;
const SUBJECTS: [&str; 4] = ["news.a", "news.b", "news.a.long.subject.that.is.not.inline", "other"];
/// The limits of a batch, of a copied payload and of a reused buffer lie between these.
const SIZES: [usize; 8] = [8, 200, 4_100, 8_200, 17_000, 33_000, 62_000, 70_000];

/// A hub, and two nodes that reach each other only through it.
async fn mesh() -> [Node; 3] {
    let hub = zmesh_testkit::node("hub").bind("tcp://127.0.0.1:0").start().unwrap();
    let dial = |name| zmesh_testkit::node(name).connect(hub.address().unwrap()).start().unwrap();
    let nodes = [dial("sender"), dial("far"), hub];
    for node in &nodes[..2] {
        until("the routes", async || (node.reachable().len() == 1).then_some(())).await;
    }
    nodes
}

/// The subject and the size of each message. Most are small, so that they share batches.
fn shapes() -> Vec<(&'static str, usize)> {
    let mut rng = fastrand::Rng::with_seed(1);
    let shape = |_| {
        let sizes = if rng.u8(..20) == 0 { &SIZES[..] } else { &SIZES[..2] };
        (rng.choice(SUBJECTS).unwrap(), *rng.choice(sizes).unwrap())
    };
    Vec::from_iter((0..MESSAGES).map(shape))
}

async fn read(mut subscription: Subscription, seen: Arc<Mutex<Vec<Seen>>>) {
    while let Some(item) = subscription.next().await.transpose() {
        seen.lock().push(Seen::of(item));
    }
}

async fn publications_reach_their_subscriptions() {
    let [sender, far, hub] = mesh().await;
    let mut all = Vec::new();
    for node in [&far, &hub, &sender] {
        for (pattern, group) in [(">", ""), ("news.*", ""), ("other", ""), ("news.>", "workers")] {
            let subscribe = node.subscribe(pattern).echo().on_slow(OnSlow::Block(DEADLINE));
            let subscribe = if group.is_empty() { subscribe } else { subscribe.group(group) };
            let seen = Arc::default();
            tokio::spawn(read(subscribe.queue(300, 1 << 20).await.unwrap(), Arc::clone(&seen)));
            all.push((pattern, seen));
        }
    }
    until("the subscriptions", async || (sender.subscribers().len() == 12).then_some(())).await;
    let shapes = shapes();
    for (number, (subject, bytes)) in (0..).zip(&shapes) {
        publish(&sender, subject, number, *bytes).await;
    }
    let expected = |matches: fn(&str) -> bool| {
        let numbers = (0..).zip(&shapes).filter(|(_, (subject, _))| matches(subject));
        Vec::from_iter(numbers.map(|(number, _)| Seen::Message("sender".into(), number)))
    };
    let got = |wanted: &str| {
        let own = all.iter().filter(|(pattern, _)| *pattern == wanted);
        Vec::from_iter(own.map(|(_, seen)| seen.lock().clone()))
    };
    let plain = [
        (">", expected(|_| true)),
        ("news.*", expected(|subject| SUBJECTS[..2].contains(&subject))),
        ("other", expected(|subject| subject == "other")),
    ];
    for (pattern, expected) in plain {
        let is_complete = || got(pattern).iter().all(|seen| seen.len() >= expected.len());
        until("the messages", async || is_complete().then_some(())).await;
        assert!(got(pattern).iter().all(|seen| *seen == expected), "{pattern}");
    }
    let model = Published { from: "sender".into(), count: MESSAGES, ..Published::default() };
    assert_eq!(model.check(&got(">")[0]), Ok(()));
    let jobs = expected(|subject| subject != "other");
    until("the jobs", async || (got("news.>").concat().len() >= jobs.len()).then_some(())).await;
    let members = got("news.>");
    let number = |seen: &Seen| if let Seen::Message(_, number) = seen { *number } else { u64::MAX };
    assert!(members.iter().all(|it| it.len() > jobs.len() / 10 && it.is_sorted_by_key(number)));
    let mut together = members.concat();
    together.sort_by_key(number);
    assert!(together == jobs);
}

/// The subject, the header and the payload of a message.
type Arrived = (String, Option<String>, String);

fn arrived(from: &Peer, payload: String) -> Arrived {
    (from.subject().to_owned(), from.headers().get("n").map(str::to_owned), payload)
}

async fn ticks_and_requests_keep_their_order_and_content() {
    let [sender, far, hub] = mesh().await;
    for receiver in [far, hub.clone()] {
        let seen = Arc::new(Mutex::new(Vec::new()));
        let of_ticks = Arc::clone(&seen);
        let of_requests = Arc::clone(&seen);
        let on_tick = move |from: Peer, payload: String| {
            of_ticks.lock().push(arrived(&from, payload));
            async {}
        };
        let on_request = move |from: Peer, payload: String| {
            of_requests.lock().push(arrived(&from, payload.clone()));
            async move { Ok::<_, HandlerError>(payload) }
        };
        receiver.on_tick(">", on_tick).unwrap();
        receiver.on_request(">", on_request).unwrap();
        let to = receiver.id();
        let mut sent = Vec::new();
        let mut replies = Vec::new();
        let mut rng = fastrand::Rng::with_seed(2);
        for (number, (subject, bytes)) in shapes().into_iter().enumerate() {
            let payload = format!("{number:8}").repeat(bytes / 8);
            let header = rng.bool().then(|| number.to_string());
            let headers = zmesh::Headers::from_pairs(header.iter().map(|value| ("n", value)));
            let node = sender.with_headers(headers.unwrap());
            match rng.u8(..8) {
                0 => node.tick(to, subject, &payload).unwrap(),
                1..4 => node.tick_wait(to, subject, &payload).timeout(DEADLINE).await.unwrap(),
                _ => {
                    let request = node.request::<_, String>(to, subject, &payload);
                    let reply = request.timeout(DEADLINE).into_future();
                    let payload = payload.clone();
                    replies.push(async move { reply.await.unwrap() == payload });
                }
            }
            sent.push((subject.to_owned(), header, payload));
        }
        assert!(join_all(replies).await.into_iter().all(|is_equal| is_equal));
        until("the ticks", async || (seen.lock().len() >= sent.len()).then_some(())).await;
        assert!(*seen.lock() == sent, "{to}");
    }
}

#[tokio::test]
async fn shapes_mix_on_one_thread() {
    publications_reach_their_subscriptions().await;
    ticks_and_requests_keep_their_order_and_content().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shapes_mix_on_several_threads() {
    publications_reach_their_subscriptions().await;
    ticks_and_requests_keep_their_order_and_content().await;
}
