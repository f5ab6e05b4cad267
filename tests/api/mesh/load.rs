//! Requests under load: side by side, to whoever has room, and to the node itself.

use zmesh_testkit::rerun_in_own_process;

use super::*;

/// A handler that waits until the test lets it go on.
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

fn ask(
    from: &Node,
    to: &str,
    subject: &str,
    number: u64,
) -> tokio::task::JoinHandle<Result<u64, RequestError>> {
    tokio::spawn(from.request(to, subject, &number).into_future())
}

/// A slow subject holds up neither itself nor others, of the same caller.
#[tokio::test]
async fn served_requests_run_side_by_side() {
    let (client, server) = pair().await;
    let gate = Arc::new(Semaphore::new(0));
    server.serve("job", gated(&gate)).unwrap();
    server.serve("health", echo).unwrap();
    let jobs: Vec<_> = (0..30).map(|number| ask(&client, "server", "job", number)).collect();
    assert_eq!(soon(client.request("server", "health", &7_u64)).await, Ok(7_u64));
    gate.add_permits(30);
    for (number, job) in (0..).zip(jobs) {
        assert_eq!(soon(job).await.unwrap(), Ok(number));
    }
}

/// What finds no place waits for one, up to the backlog; senders take turns.
#[tokio::test]
async fn requests_beyond_the_limit_wait_and_senders_take_turns() {
    let server = start("server");
    let (flood, other) = (dial("flood", &server).await, dial("other", &server).await);
    let gate = Arc::new(Semaphore::new(0));
    server.on("job").concurrent(1).backlog(5).request(gated(&gate)).unwrap();
    let all: Vec<_> = (0..6).map(|number| ask(&flood, "server", "job", number)).collect();
    let busy = soon(ask(&flood, "server", "job", 6)).await.unwrap().unwrap_err();
    assert_eq!(code(&busy), ErrorCode::Busy);
    let one = ask(&other, "server", "job", 7);
    server.serve("echo", echo).unwrap();
    // One link keeps its order: what was sent before has arrived.
    assert_eq!(soon(other.request("server", "echo", &1_u64)).await, Ok(1_u64));
    gate.add_permits(3);
    assert_eq!(soon(one).await.unwrap(), Ok(7), "it is third at the latest");
    gate.add_permits(4);
    for (number, job) in (0..).zip(all) {
        assert_eq!(soon(job).await.unwrap(), Ok(number));
    }
}

/// a asks b, whose handler asks a, whose handler asks b: nobody is busy, so nobody may wait.
#[tokio::test]
async fn handlers_that_ask_each_other_do_not_stand_still() {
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
    assert_eq!(soon(client.request("server", "down", &20_u64)).await, Ok(20_u64));
    soon(client.stop()).await;
    soon(server.stop()).await;
}

/// Order on request, and only among the messages of that handler.
#[tokio::test]
async fn ordered_handler_waits_for_itself_alone() {
    let (client, server) = pair().await;
    let gate = Arc::new(Semaphore::new(0));
    let running = Arc::new(AtomicUsize::new(0));
    let (work, inside) = (gated(&gate), Arc::clone(&running));
    let counted = move |from: Peer, number: u64| {
        let before = inside.fetch_add(1, Ordering::SeqCst);
        let (inside, work) = (Arc::clone(&inside), work(from, number));
        async move {
            let result = work.await;
            inside.fetch_sub(1, Ordering::SeqCst);
            result.map(|_| before as u64)
        }
    };
    server.on("step").ordered().request(counted).unwrap();
    server.on("other").ordered().request(echo).unwrap();
    let steps: Vec<_> = (0..5).map(|number| ask(&client, "server", "step", number)).collect();
    assert_eq!(soon(client.request("server", "other", &7_u64)).await, Ok(7_u64));
    gate.add_permits(5);
    for step in steps {
        assert_eq!(soon(step).await.unwrap(), Ok(0), "another one ran");
    }
}

/// Sends each line of the log to the test.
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

/// Programs for earlier releases keep the order that they rely on, and are told what it costs.
#[tokio::test]
async fn subject_that_holds_up_another_is_named() {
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
    let job = ask(&client, "server", "job", 1);
    let health = ask(&client, "server", "health", 2);
    let warning = soon(async {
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
    assert_eq!((soon(job).await.unwrap(), soon(health).await.unwrap()), (Ok(1), Ok(2)));
}

/// Each reason for which a node cannot take a request is one to ask the next.
#[tokio::test]
async fn any_of_them_finds_one_that_can() {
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
            assert_eq!(soon(one).await, Ok(number), "{choice:?}");
        }
    }
    for key in 0..12_u8 {
        let one = hub.request_any(&able, "job", &7_u64).choose(Choice::Sticky(vec![key]));
        assert_eq!(soon(one).await, Ok(7_u64));
    }
    // A refusal is an answer, and the last error is told when nobody can.
    let refuses = Filter::predicate(|peer| peer.node.as_str() > "d");
    let refused = soon(hub.request_any::<_, u64>(&refuses, "job", &7_u64)).await.unwrap_err();
    assert_eq!(code(&refused), ErrorCode::Refused);
    let unable = Filter::predicate(|peer| peer.node.as_str() < "c");
    let error = soon(hub.request_any::<_, u64>(&unable, "job", &7_u64)).await.unwrap_err();
    assert!([ErrorCode::Busy, ErrorCode::NoHandler].contains(&code(&error)), "{error}");
    assert_eq!(error.effect(), Effect::None);
}

/// A peer that does not answer gets no further requests while others do.
#[tokio::test]
async fn slow_peer_is_passed_over() {
    let hub = start("hub");
    let (slow, quick) = (dial("slow", &hub).await, dial("quick", &hub).await);
    let gate = Arc::new(Semaphore::new(0));
    slow.serve("job", gated(&gate)).unwrap();
    quick.serve("job", echo).unwrap();
    let any = Filter::any();
    let ask = || hub.request_any::<_, u64>(&any, "job", &7_u64).into_future();
    let (first, second) = (ask(), ask());
    for _ in 0..20 {
        assert_eq!(soon(ask()).await, Ok(7));
    }
    gate.add_permits(1);
    assert_eq!((soon(first).await, soon(second).await), (Ok(7), Ok(7)));
}

/// By name always; among others if the filter says so, and always for a key, which has one node whoever asks.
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
        let (id, took) = (node.id().to_string(), took.clone());
        node.on_tick("note", move |from: Peer, (): ()| {
            took.send((from.id().to_string(), id.clone())).unwrap();
            async {}
        })
        .unwrap();
    }
    assert_eq!(soon(hub.request::<_, String>("hub", "who", &())).await.as_deref(), Ok("hub"));
    hub.tick("hub", "note", &()).unwrap();
    assert_eq!(soon(taken.recv()).await, Some(("hub".to_owned(), "hub".to_owned())));
    let missing = soon(hub.request::<_, ()>("hub", "nothing", &())).await.unwrap_err();
    assert_eq!(code(&missing), ErrorCode::NoHandler);

    let shards = Filter::label("role", "shard");
    let all = async |filter: &Filter| {
        let all = soon(hub.request_all::<_, String>(filter, "who", &())).await.unwrap();
        all.into_iter().map(|(_, name)| name.unwrap()).collect::<Vec<_>>()
    };
    assert_eq!(all(&shards).await, ["other"], "as it always was");
    assert_eq!(all(&shards.clone().with_self()).await, ["hub", "other"]);
    assert_eq!(all(&Filter::label("role", "none").or(shards.clone()).with_self()).await.len(), 2);
    assert_eq!(hub.tick_all(&"role=shard,@self".parse().unwrap(), "note", &()), Ok(2));
    let both = [soon(taken.recv()).await.unwrap().1, soon(taken.recv()).await.unwrap().1];
    assert!(both.contains(&"hub".to_owned()) && both.contains(&"other".to_owned()), "{both:?}");

    let mut owners = std::collections::BTreeSet::new();
    for key in 0..30_u8 {
        let owner = async |node: &Node| {
            let request = node.request_any::<_, String>(&shards, "who", &());
            soon(request.choose(Choice::Sticky(vec![key]))).await.unwrap()
        };
        let named = owner(&hub).await;
        assert_eq!(named, owner(&other).await, "each means another owner");
        owners.insert(named);
    }
    assert_eq!(owners.len(), 2);
    soon(hub.stop()).await;
    let stopped = soon(hub.request::<_, String>("hub", "who", &())).await;
    assert_eq!(stopped, Err(RequestError::Stopped));
}

/// By deadline, by a dropped request, and by the end of the link.
#[tokio::test]
async fn handler_learns_that_its_caller_has_given_up() {
    let (client, server) = pair().await;
    let (told, mut heard) = mpsc::unbounded_channel();
    let (began, mut begun) = mpsc::unbounded_channel();
    server
        .serve("long", move |from: Peer, number: u64| {
            let (told, began) = (told.clone(), began.clone());
            async move {
                began.send(()).unwrap();
                from.cancelled().await;
                told.send(number).unwrap();
                Ok::<_, HandlerError>(number)
            }
        })
        .unwrap();
    let after = Duration::from_millis(20);
    let late = soon(client.request::<_, u64>("server", "long", &1_u64).timeout(after)).await;
    assert!(matches!(late, Err(RequestError::Timeout { .. })), "{late:?}");
    assert_eq!((soon(begun.recv()).await, soon(heard.recv()).await), (Some(()), Some(1)));
    let dropped = ask(&client, "server", "long", 2);
    soon(begun.recv()).await;
    dropped.abort();
    assert_eq!(soon(heard.recv()).await, Some(2));
    let _lost = ask(&client, "server", "long", 3);
    soon(begun.recv()).await;
    soon(client.stop()).await;
    assert_eq!(soon(heard.recv()).await, Some(3));
}
