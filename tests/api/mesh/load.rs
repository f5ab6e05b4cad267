//! Requests under load: concurrency, load balancing, and requests to the local node.

use zmesh_testkit::rerun_in_own_process;

use super::*;

/// Returns a handler that waits for a permit from `gate`.
fn gated(
    gate: &Arc<Semaphore>,
) -> impl Fn(Peer, u64) -> BoxedReply + Clone + Send + Sync + 'static {
    let gate = Arc::clone(gate);
    move |_: Peer, number: u64| {
        let gate = Arc::clone(&gate);
        Box::pin(async move {
            gate.acquire().await.unwrap().forget();
            Ok(number)
        })
    }
}

type BoxedReply = std::pin::Pin<Box<dyn Future<Output = Result<u64, HandlerError>> + Send>>;

fn send_request(
    from: &Node,
    to: &str,
    subject: &str,
    number: u64,
) -> tokio::task::JoinHandle<Result<u64, RequestError>> {
    tokio::spawn(from.request(to, subject, &number).into_future())
}

/// A slow subject blocks neither its own requests nor other subjects from the same caller.
#[tokio::test]
async fn served_requests_run_concurrently() {
    let (client, server) = pair().await;
    let gate = Arc::new(Semaphore::new(0));
    server.serve("job", gated(&gate)).unwrap();
    server.serve("health", echo).unwrap();
    let jobs: Vec<_> =
        (0..30).map(|number| send_request(&client, "server", "job", number)).collect();
    assert_eq!(bounded(client.request("server", "health", &7_u64)).await, Ok(7_u64));
    gate.add_permits(30);
    for (number, job) in (0..).zip(jobs) {
        assert_eq!(bounded(job).await.unwrap(), Ok(number));
    }
}

/// Requests beyond the concurrency limit are queued up to the backlog, and senders take turns.
#[tokio::test]
async fn requests_beyond_the_limit_wait_and_senders_take_turns() {
    let server = start("server");
    let flood = dial("flood", &server).await;
    let other = dial("other", &server).await;
    let gate = Arc::new(Semaphore::new(0));
    server.on("job").concurrent(1).backlog(5).request(gated(&gate)).unwrap();
    let all: Vec<_> = (0..6).map(|number| send_request(&flood, "server", "job", number)).collect();
    let busy = bounded(send_request(&flood, "server", "job", 6)).await.unwrap().unwrap_err();
    assert_eq!(code(&busy), ErrorCode::Busy);
    let one = send_request(&other, "server", "job", 7);
    server.serve("echo", echo).unwrap();
    // A link preserves order, so the earlier request has arrived.
    assert_eq!(bounded(other.request("server", "echo", &1_u64)).await, Ok(1_u64));
    gate.add_permits(3);
    assert_eq!(bounded(one).await.unwrap(), Ok(7), "served third at the latest");
    gate.add_permits(4);
    for (number, job) in (0..).zip(all) {
        assert_eq!(bounded(job).await.unwrap(), Ok(number));
    }
}

/// Node a calls b, whose handler calls a, whose handler calls b. No limit is reached, so no call
/// may block.
#[tokio::test]
async fn mutually_recursive_handlers_do_not_deadlock() {
    let (client, server) = pair().await;
    for (node, other) in [(&client, "server"), (&server, "client")] {
        let own = node.clone();
        let count_down = move |_: Peer, left: u64| {
            let own = own.clone();
            async move {
                match left {
                    0 => Ok::<_, HandlerError>(0),
                    left => Ok(1 + own.request::<_, u64>(other, "down", &(left - 1)).await?),
                }
            }
        };
        node.serve("down", count_down).unwrap();
    }
    assert_eq!(bounded(client.request("server", "down", &20_u64)).await, Ok(20_u64));
    bounded(client.stop()).await;
    bounded(server.stop()).await;
}

/// Ordering is opt-in, and applies only to the messages of that handler.
#[tokio::test]
async fn ordered_handler_blocks_only_its_own_messages() {
    let (client, server) = pair().await;
    let gate = Arc::new(Semaphore::new(0));
    let running = Arc::new(AtomicUsize::new(0));
    let work = gated(&gate);
    let inside = Arc::clone(&running);
    let counted = move |from: Peer, number: u64| {
        let before = inside.fetch_add(1, Ordering::SeqCst);
        let inside = Arc::clone(&inside);
        let work = work(from, number);
        async move {
            let result = work.await;
            inside.fetch_sub(1, Ordering::SeqCst);
            result.map(|_| before as u64)
        }
    };
    server.on("step").ordered().request(counted).unwrap();
    server.on("other").ordered().request(echo).unwrap();
    let steps: Vec<_> =
        (0..5).map(|number| send_request(&client, "server", "step", number)).collect();
    assert_eq!(bounded(client.request("server", "other", &7_u64)).await, Ok(7_u64));
    gate.add_permits(5);
    for step in steps {
        assert_eq!(bounded(step).await.unwrap(), Ok(0), "two requests ran concurrently");
    }
}

/// Sends each line of log output to the test.
#[derive(Clone)]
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

/// Programs written for earlier releases keep their ordering, with a warning about head-of-line
/// blocking.
#[tokio::test]
async fn subject_that_blocks_another_is_logged() {
    // Whether a tracing callsite is enabled is cached for the whole process.
    if rerun_in_own_process() {
        return;
    }
    let (wrote, mut written) = mpsc::unbounded_channel();
    let logs = tracing_subscriber::fmt().with_ansi(false).with_writer(move || Lines(wrote.clone()));
    let _logs = tracing::subscriber::set_default(logs.finish());
    let (client, server) = pair().await;
    let gate = Arc::new(Semaphore::new(0));
    server.on_request("job", gated(&gate)).unwrap();
    server.on_request("health", echo).unwrap();
    let job = send_request(&client, "server", "job", 1);
    let health = send_request(&client, "server", "health", 2);
    let warning = bounded(async {
        loop {
            let line = written.recv().await.unwrap();
            if line.contains("WARN") {
                return line;
            }
        }
    });
    let warning = warning.await;
    assert!(warning.contains("waiting=health running=job"), "{warning}");
    gate.add_permits(1);
    assert_eq!((bounded(job).await.unwrap(), bounded(health).await.unwrap()), (Ok(1), Ok(2)));
}

/// If a node cannot accept a request, for any reason, the next node is tried.
#[tokio::test]
async fn request_any_fails_over_to_a_capable_peer() {
    let hub = start("hub");
    let mut workers = Vec::new();
    for id in ["a-empty", "b-full", "c-works", "d-refuses"] {
        workers.push(join(describe(id).connect(hub.address().unwrap()), &hub).await);
    }
    let gate = Arc::new(Semaphore::new(0));
    workers[1].on("job").concurrent(0).request(gated(&gate)).unwrap();
    workers[2].serve("job", echo).unwrap();
    let refuse = |_: Peer, _: u64| async { Err::<u64, _>(HandlerError::refused("on purpose")) };
    workers[3].serve("job", refuse).unwrap();
    let able = Filter::predicate(|peer| peer.node.as_str() < "d");
    for choice in [Choice::LeastInFlight, Choice::Random, Choice::RoundRobin] {
        for number in 0..12 {
            let one = hub.request_any(&able, "job", &number).choose(choice.clone());
            assert_eq!(bounded(one).await, Ok(number), "{choice:?}");
        }
    }
    for key in 0..12_u8 {
        let one = hub.request_any(&able, "job", &7_u64).choose(Choice::Sticky(vec![key]));
        assert_eq!(bounded(one).await, Ok(7_u64));
    }
    // A handler's refusal is final, and the last error is returned if no peer is capable.
    let refuses = Filter::predicate(|peer| peer.node.as_str() > "d");
    let refused = bounded(hub.request_any::<_, u64>(&refuses, "job", &7_u64)).await.unwrap_err();
    assert_eq!(code(&refused), ErrorCode::Refused);
    let unable = Filter::predicate(|peer| peer.node.as_str() < "c");
    let error = bounded(hub.request_any::<_, u64>(&unable, "job", &7_u64)).await.unwrap_err();
    assert!([ErrorCode::Busy, ErrorCode::NoHandler].contains(&code(&error)), "{error}");
    assert_eq!(error.effect(), Effect::None);
}

/// A peer that does not answer gets no further requests while others do.
#[tokio::test]
async fn slow_peer_is_skipped() {
    let hub = start("hub");
    let slow = dial("slow", &hub).await;
    let quick = dial("quick", &hub).await;
    let gate = Arc::new(Semaphore::new(0));
    slow.serve("job", gated(&gate)).unwrap();
    quick.serve("job", echo).unwrap();
    let any = Filter::any();
    let send_request = || hub.request_any::<_, u64>(&any, "job", &7_u64).into_future();
    let first = send_request();
    let second = send_request();
    for _ in 0..20 {
        assert_eq!(bounded(send_request()).await, Ok(7));
    }
    gate.add_permits(1);
    assert_eq!((bounded(first).await, bounded(second).await), (Ok(7), Ok(7)));
}

/// A node can always address itself by name. Filters include it on request, and sticky choices
/// always do, since a key must map to the same node for every caller.
#[tokio::test]
async fn node_reaches_itself() {
    let hub = describe("hub").label("role", "shard").start().unwrap();
    let address = hub.address().unwrap();
    let other = join(describe("other").label("role", "shard").connect(address), &hub).await;
    let (took, mut taken) = mpsc::unbounded_channel();
    for node in [&hub, &other] {
        let id = node.id().to_string();
        let who = move |_: Peer, (): ()| std::future::ready(Ok::<_, HandlerError>(id.clone()));
        node.serve("who", who).unwrap();
        let id = node.id().to_string();
        let took = took.clone();
        node.on_tick("note", move |from: Peer, (): ()| {
            took.send((from.id().to_string(), id.clone())).unwrap();
            async {}
        })
        .unwrap();
    }
    assert_eq!(bounded(hub.request::<_, String>("hub", "who", &())).await.as_deref(), Ok("hub"));
    hub.tick("hub", "note", &()).unwrap();
    assert_eq!(bounded(taken.recv()).await, Some(("hub".to_owned(), "hub".to_owned())));
    let missing = bounded(hub.request::<_, ()>("hub", "nothing", &())).await.unwrap_err();
    assert_eq!(code(&missing), ErrorCode::NoHandler);

    let shards = Filter::label("role", "shard");
    let all = async |filter: &Filter| {
        let all = bounded(hub.request_all::<_, String>(filter, "who", &())).await.unwrap();
        all.into_iter().map(|(_, name)| name.unwrap()).collect::<Vec<_>>()
    };
    assert_eq!(all(&shards).await, ["other"], "the local node is excluded by default");
    assert_eq!(all(&shards.clone().with_self()).await, ["hub", "other"]);
    assert_eq!(all(&Filter::label("role", "none").or(shards.clone()).with_self()).await.len(), 2);
    assert_eq!(hub.tick_all(&"role=shard,@self".parse().unwrap(), "note", &()), Ok(2));
    let both = [bounded(taken.recv()).await.unwrap().1, bounded(taken.recv()).await.unwrap().1];
    assert!(both.contains(&"hub".to_owned()) && both.contains(&"other".to_owned()), "{both:?}");

    let mut owners = std::collections::BTreeSet::new();
    for key in 0..30_u8 {
        let owner = async |node: &Node| {
            let request = node.request_any::<_, String>(&shards, "who", &());
            bounded(request.choose(Choice::Sticky(vec![key]))).await.unwrap()
        };
        let named = owner(&hub).await;
        assert_eq!(named, owner(&other).await, "the nodes disagree on the owner");
        owners.insert(named);
    }
    assert_eq!(owners.len(), 2);
    bounded(hub.stop()).await;
    let stopped = bounded(hub.request::<_, String>("hub", "who", &())).await;
    assert_eq!(stopped, Err(RequestError::Stopped));
}

/// Cancellation is triggered by a deadline, a dropped request, or a closed link.
#[tokio::test]
async fn handler_is_notified_of_cancellation() {
    let (client, server) = pair().await;
    let (notify, mut notified) = mpsc::unbounded_channel();
    let (began, mut begun) = mpsc::unbounded_channel();
    server
        .serve("long", move |from: Peer, number: u64| {
            let notify = notify.clone();
            let began = began.clone();
            async move {
                began.send(()).unwrap();
                from.cancelled().await;
                notify.send(number).unwrap();
                // A reply at the deadline could arrive before the caller's own timer fires.
                std::future::pending::<Result<u64, HandlerError>>().await
            }
        })
        .unwrap();
    let after = Duration::from_millis(500);
    let late = bounded(client.request::<_, u64>("server", "long", &1_u64).timeout(after)).await;
    assert!(matches!(late, Err(RequestError::Timeout { .. })), "{late:?}");
    assert_eq!((bounded(begun.recv()).await, bounded(notified.recv()).await), (Some(()), Some(1)));
    let dropped = send_request(&client, "server", "long", 2);
    bounded(begun.recv()).await;
    dropped.abort();
    assert_eq!(bounded(notified.recv()).await, Some(2));
    let _lost = send_request(&client, "server", "long", 3);
    bounded(begun.recv()).await;
    bounded(client.stop()).await;
    assert_eq!(bounded(notified.recv()).await, Some(3));
}
