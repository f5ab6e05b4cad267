//! Handlers as a Rust programmer first writes them, typed subjects, and tower's middleware.

use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tower::retry::Policy;
use tower::{ServiceBuilder, ServiceExt};
use zmesh::call::{CallService, Calling, StreamSubject, Subject};
use zmesh::route::Filter;
use zmesh::testing::TestCluster;
use zmesh::transport::memory::Network;
use zmesh::{Call, Effect, ErrorCode, HandlerError, Next, Node, Peer};
use zmesh_testkit::rerun_in_own_process;
use zmesh_testkit::waiting::DEADLINE;
use zmesh_transport::transport::Options;

const SECOND: Duration = Duration::from_secs(1);
const PARSE: Subject<String, u32> = Subject::new("text.parse");
const ADD: Subject<u32, u32> = Subject::new("sum.add");
const ADDED: Subject<u32> = Subject::new("sum.added");

#[derive(Debug, thiserror::Error)]
#[error("out of stock")]
struct OutOfStock;

/// A server and a client on a simulated network.
async fn pair() -> (Node, Node) {
    let network = Network::new(1);
    let builder = |name| Node::builder(name).transport(network.transport(Options::default()));
    let server = builder("server").bind("inproc://server").start().unwrap();
    let client = builder("client").connect("inproc://server").start().unwrap();
    client.wait_for_peers(&Filter::any(), 1, DEADLINE).await.unwrap();
    (server, client)
}

async fn parse_with_anyhow(_from: Peer, text: String) -> anyhow::Result<u32> {
    anyhow::Context::context(text.parse(), "not a count")
}

#[tokio::test(start_paused = true)]
async fn any_error_reaches_the_caller_with_its_causes() {
    let (server, client) = pair().await;
    server.serve(PARSE.as_str(), parse_with_anyhow).unwrap();
    const ORDER: Subject<String, u32> = Subject::new("order");
    let served = ORDER.serve(&server, async |_, item| {
        let count: u32 = item.strip_prefix("tea ").ok_or("missing")?.parse()?;
        if count == 0 {
            return Err(HandlerError::refused("nothing to do"));
        }
        Ok(3_u32.checked_sub(count).ok_or(OutOfStock)?)
    });
    served.unwrap();
    server.announced().await;

    let error = PARSE.call(&client, &"x".to_owned()).await.unwrap_err();
    assert!(error.to_string().contains("not a count: invalid digit"), "{error}");
    assert_eq!(client.call::<_, u32>("order", "tea 1").await.unwrap(), 2);
    for (item, text, effect) in [
        ("rum", "missing", Effect::Unknown),
        ("tea 9", "out of stock", Effect::Unknown),
        ("tea 0", "nothing to do", Effect::None),
    ] {
        let error = client.call::<_, u32>("order", item).await.unwrap_err();
        assert!(error.to_string().contains(text) && error.effect() == effect, "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn closures_share_the_state_that_they_capture() {
    let (server, client) = pair().await;
    let total = Arc::new(AtomicU32::new(0));
    let state = Arc::clone(&total);
    ADD.serve(&server, async move |_, n| Ok(state.fetch_add(n, Ordering::Relaxed) + n)).unwrap();
    let state = Arc::clone(&total);
    let add = move |_, n| async move { _ = state.fetch_add(n, Ordering::Relaxed) };
    ADDED.on_tick(&server, add).unwrap();
    server.on_tick("later", async |_, (): ()| todo!()).unwrap();
    server.announced().await;

    assert_eq!(ADD.call(&client, &1).await.unwrap(), 1);
    ADDED.tick(&client, "server", &10).unwrap();
    assert_eq!(ADD.request(&client, "server", &100).await.unwrap(), 111);
}

#[tokio::test(start_paused = true)]
async fn subject_works_with_the_options_of_handlers_and_subscriptions() {
    const COUNT: StreamSubject<u32, u32> = StreamSubject::new("sum.count");
    let (server, client) = pair().await;
    let slow = async |_, n| {
        sleep(SECOND).await;
        Ok(n)
    };
    ADD.serve_with(&server, |on| on.concurrent(1), slow).unwrap();
    COUNT.serve_with(&server, |on| on.ordered(), async |_, n, out| out.send(&n).await).unwrap();
    let mut added = ADDED.subscribe_with(&server, |it| it.group("one")).await.unwrap();
    server.announced().await;

    let (first, second) = tokio::join!(ADD.call(&client, &1), ADD.call(&client, &2));
    let refused = [first, second].into_iter().filter_map(|it| Some(it.err()?.code()));
    assert_eq!(Vec::from_iter(refused), [ErrorCode::Busy]);
    assert_eq!(COUNT.call(&client, &7).await.unwrap().next().await.unwrap(), Some(7));
    client.publish(ADDED.as_str(), "text").await.unwrap();
    ADDED.publish(&client, &5).await.unwrap();
    assert!(added.next().await.is_err());
    assert_eq!(added.next().await.unwrap(), Some(5));
}

#[tokio::test]
async fn subjects_are_queues_of_one_worker() {
    let cluster = TestCluster::builder(1).log_groups(1).start().await.unwrap();
    let node = cluster.client();
    let parser = PARSE.work(node, async |_job, text| Ok(text.parse()?));
    let _worker = ADD.work(node, async |_job, n| Ok(n + 1)).beside(parser).start().await.unwrap();
    let added = ADD.enqueue(node, &1).await.unwrap();
    let parsed = PARSE.enqueue(node, &"7".to_owned()).await.unwrap();
    assert_eq!(ADD.result(&added, DEADLINE).await.unwrap(), 2);
    assert_eq!(PARSE.result(&parsed, DEADLINE).await.unwrap(), 7);
}

/// Repeats every failure, so many times.
#[derive(Clone)]
struct Repeats(u32);

impl<Q: Clone, R, E> Policy<Q, R, E> for Repeats {
    type Future = std::future::Ready<()>;

    fn retry(&mut self, _: &mut Q, result: &mut Result<R, E>) -> Option<Self::Future> {
        self.0 = self.0.checked_sub(1).filter(|_| result.is_err())?;
        Some(ready(()))
    }

    fn clone_request(&mut self, request: &Q) -> Option<Q> {
        Some(request.clone())
    }
}

/// Serves `pattern` with a handler whose first attempts hang. It replies with its attempt.
fn serve_hanging(node: &Node, pattern: &str, hanging: u32) {
    let attempts = Arc::new(AtomicU32::new(0));
    let handler = async move |_, _: u32| {
        let attempt = attempts.fetch_add(1, Ordering::Relaxed) + 1;
        if attempt <= hanging {
            std::future::pending::<()>().await;
        }
        anyhow::Ok(attempt)
    };
    node.serve(pattern, handler).unwrap();
}

#[tokio::test(start_paused = true)]
async fn layers_time_out_and_retry_the_subjects_of_their_pattern() {
    let (server, client) = pair().await;
    server.layer("sum.*", ServiceBuilder::new().retry(Repeats(2)).timeout(SECOND)).unwrap();
    serve_hanging(&server, "sum.add", 2);
    serve_hanging(&server, "sum.hang", 3);
    serve_hanging(&server, "other", 1);
    server.announced().await;

    assert_eq!(ADD.call(&client, &0).await.unwrap(), 3);
    let code = async |subject| client.call::<_, u32>(subject, &0).await.unwrap_err().code();
    assert_eq!(code("sum.hang").await, ErrorCode::HandlerError);
    assert_eq!(code("other").await, ErrorCode::RequestTimeout);
}

#[tokio::test(start_paused = true)]
async fn subjects_share_the_limits_of_a_layer() {
    let concurrency = |node: &Node| node.layer(">", ServiceBuilder::new().concurrency_limit(2));
    let rate = |node: &Node| node.layer(">", ServiceBuilder::new().rate_limit(2, SECOND));
    for add_layer in [concurrency, rate] {
        let (server, client) = pair().await;
        add_layer(&server).unwrap();
        let starts = Arc::new(Mutex::new(Vec::new()));
        let noted = Arc::clone(&starts);
        let slow = async move |_, (): ()| {
            noted.lock().push(Instant::now());
            sleep(SECOND).await;
            anyhow::Ok(())
        };
        server.serve("a", slow.clone()).unwrap();
        server.serve("b", slow).unwrap();
        server.announced().await;
        let calls = ["a", "b", "a", "b"].map(|it| client.call::<_, ()>(it, &()).into_future());
        futures_util::future::try_join_all(calls).await.unwrap();
        let starts = starts.lock();
        let rounds = starts.iter().map(|it| (*it - starts[0]).as_secs_f32().round() == 1.0);
        assert_eq!(Vec::from_iter(rounds), [false, false, true, true]);
    }
}

#[tokio::test(start_paused = true)]
async fn call_that_a_layer_sheds_or_holds_too_long_never_runs() {
    let (server, client) = pair().await;
    server.layer("shed", ServiceBuilder::new().load_shed().concurrency_limit(1)).unwrap();
    server.layer("held", ServiceBuilder::new().concurrency_limit(1)).unwrap();
    let runs = Arc::new(AtomicU32::new(0));
    let counted = Arc::clone(&runs);
    let slow = async move |_, (): ()| {
        counted.fetch_add(1, Ordering::Relaxed);
        sleep(SECOND * 2).await;
        anyhow::Ok(())
    };
    server.serve("*", slow).unwrap();
    let ask = |subject| client.request::<_, ()>("server", subject, &()).timeout(SECOND);
    let (_, shed, _, _) = tokio::join!(ask("shed"), ask("shed"), ask("held"), ask("held"));
    assert_eq!(shed.unwrap_err().code(), ErrorCode::Busy);
    sleep(SECOND * 10).await;
    assert_eq!(runs.load(Ordering::Relaxed), 2);
}

#[tokio::test(start_paused = true)]
async fn caller_has_layers_too() {
    let (server, client) = pair().await;
    serve_hanging(&server, "sum.add", 2);
    server
        .serve("text.parse", async |from, _: String| {
            anyhow::Ok(from.headers().get("user").map(str::len))
        })
        .unwrap();
    server.announced().await;

    let calls = ServiceBuilder::new().retry(Repeats(2)).timeout(SECOND).service(CallService);
    assert_eq!(calls.clone().oneshot(ADD.call(&client, &0)).await.unwrap(), 3);
    let signed = calls.map_request(|call: Calling<u32>| call.header("user", "ada"));
    assert_eq!(signed.oneshot(PARSE.call(&client, &String::new())).await.unwrap(), 3);
}

#[tokio::test(start_paused = true)]
async fn middleware_hands_the_user_to_the_handler_of_that_call_only() {
    struct User(String);
    let (server, client) = pair().await;
    server.wrap(|mut call: Call, next: Next| {
        if let Some(name) = call.peer.headers().get("user").map(str::to_owned) {
            call.peer.extend(User(name));
        }
        next.run(call)
    });
    let who =
        async |from: Peer, (): ()| anyhow::Ok(from.extension::<User>().map(|user| user.0.clone()));
    server.serve("who", who).unwrap();
    server.announced().await;

    let ask = || client.call::<_, Option<String>>("who", &());
    assert_eq!(ask().header("user", "ada").await.unwrap().as_deref(), Some("ada"));
    assert_eq!(ask().await.unwrap(), None);
}

struct Lines(mpsc::UnboundedSender<String>);

impl std::io::Write for Lines {
    fn write(&mut self, line: &[u8]) -> std::io::Result<usize> {
        drop(self.0.send(String::from_utf8_lossy(line).into_owned()));
        Ok(line.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn tick_without_a_handler_or_with_an_error_is_logged() {
    if rerun_in_own_process() {
        return;
    }
    let (wrote, mut written) = mpsc::unbounded_channel();
    let logs = tracing_subscriber::fmt().with_max_level(tracing::Level::WARN);
    let _logs =
        tracing::subscriber::set_default(logs.with_writer(move || Lines(wrote.clone())).finish());
    let (server, client) = pair().await;
    ADDED.on_tick(&server, async |_, _| Err(OutOfStock.into())).unwrap();
    for subject in ["sum.aded", "sum.aded", "sum.added"] {
        client.tick("server", subject, &1).unwrap();
    }
    sleep(SECOND).await;

    let lines = Vec::from_iter(std::iter::from_fn(|| written.try_recv().ok()));
    let [unhandled, failed] = &lines[..] else { panic!("{lines:?}") };
    assert!(unhandled.contains("sum.aded") && failed.contains("out of stock"), "{lines:?}");
    assert_eq!(server.status().counters.unhandled_ticks, 2);
}

#[tokio::test]
async fn dropped_node_frees_its_address() {
    let dir = tempfile::tempdir().unwrap();
    for address in ["tcp://127.0.0.1:0", &format!("ipc://{}/socket", dir.path().display())] {
        let first = Node::builder("first").bind(address).start().unwrap();
        let address = first.address().unwrap().clone();
        let client = Node::builder("client").connect(&address).start().unwrap();
        client.wait_for_peers(&Filter::any(), 1, DEADLINE).await.unwrap();
        let stopped = first.stopped();
        drop(first);
        let second = Node::builder("second").bind(&address).start().unwrap();
        stopped.await;
        second.wait_for_peers(&Filter::any(), 1, DEADLINE).await.unwrap();
    }
}
