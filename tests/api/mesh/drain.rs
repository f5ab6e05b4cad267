//! Draining nodes under load.

use tokio::task::JoinSet;
use zmesh::transport::memory::{Faults, Network};

use super::lifecycle::Process;
use super::*;

const WORKERS: usize = 8;

/// A draining worker answers its pending requests, and later requests are refused without effect.
#[tokio::test]
async fn draining_node_answers_pending_requests_and_refuses_new_ones() {
    let (client, server) = pair().await;
    let gate = Arc::new(Semaphore::new(0));
    let held = Arc::clone(&gate);
    let own = server.clone();
    server.serve("echo", echo).unwrap();
    server
        .on("job")
        .concurrent(2)
        .backlog(10)
        .request(move |_: Peer, number: u64| {
            let held = Arc::clone(&held);
            let own = own.clone();
            async move {
                held.acquire().await.unwrap().forget();
                // The handler can still use its node while it drains.
                Ok::<u64, HandlerError>(own.request("server", "echo", &number).await?)
            }
        })
        .unwrap();
    let mut jobs = JoinSet::new();
    for number in 0..10_u64 {
        jobs.spawn(client.request::<_, u64>("server", "job", &number).into_future());
    }
    assert_eq!(bounded(client.request("server", "echo", &1_u64)).await, Ok(1_u64));
    let draining = tokio::spawn({
        let server = server.clone();
        async move { server.drain(DEADLINE).await }
    });
    // At first the node still accepts requests that were in flight.
    let refused = bounded(async {
        loop {
            if let Err(error) = client.request::<_, u64>("server", "echo", &1_u64).await {
                return error;
            }
        }
    });
    let refused = refused.await;
    assert_eq!((code(&refused), refused.effect()), (ErrorCode::ShuttingDown, Effect::None));
    let any = bounded(client.request_any::<_, u64>(&Filter::any(), "echo", &1_u64)).await;
    assert_eq!(any, Err(RequestError::NoNodesMatchFilter), "a draining node is not chosen");
    assert_eq!(client.peers().len(), 1, "a draining node is still a peer");
    gate.add_permits(10);
    while let Some(done) = bounded(jobs.join_next()).await {
        assert!(done.unwrap().is_ok());
    }
    assert_eq!(bounded(draining).await.unwrap(), 0);
    assert!(server.is_stopped());
}

/// A handler that never returns does not keep the process alive.
#[tokio::test]
async fn drain_times_out() {
    let (client, server) = pair().await;
    let (began, mut begun) = mpsc::unbounded_channel();
    server
        .serve("never", move |_: Peer, (): ()| {
            began.send(()).unwrap();
            std::future::pending::<Result<(), HandlerError>>()
        })
        .unwrap();
    let never = tokio::spawn(client.request::<_, ()>("server", "never", &()).into_future());
    bounded(begun.recv()).await;
    assert_eq!(bounded(server.drain(Duration::from_millis(300))).await, 1);
    assert_eq!(code(&bounded(never).await.unwrap().unwrap_err()), ErrorCode::PeerLost);
}

const CALLERS: usize = 16;

/// Spawns callers that send sequential requests to any worker until the front node stops. Each
/// returns the number of replies and the errors.
fn load(front: &Node) -> JoinSet<(usize, Vec<RequestError>)> {
    let mut callers = JoinSet::new();
    for _ in 0..CALLERS {
        let front = front.clone();
        callers.spawn(async move {
            let workers = Filter::label("role", "worker");
            let mut answered = 0;
            let mut errors = Vec::new();
            loop {
                match front.request_any::<_, usize>(&workers, "job", &answered).await {
                    Ok(answer) => assert_eq!(answer, answered),
                    Err(RequestError::Stopped) => return (answered, errors),
                    Err(error) => {
                        errors.push(error);
                        continue;
                    }
                }
                answered += 1;
            }
        });
    }
    callers
}

/// Stops the load and returns the errors.
async fn end(front: &Node, callers: JoinSet<(usize, Vec<RequestError>)>) -> Vec<RequestError> {
    front.stop().await;
    let (answered, errors): (Vec<usize>, Vec<Vec<_>>) =
        callers.join_all().await.into_iter().unzip();
    let answered: usize = answered.iter().sum();
    assert!(answered > 100, "{answered}");
    errors.concat()
}

async fn work(_: Peer, number: usize) -> Result<usize, HandlerError> {
    tokio::time::sleep(Duration::from_millis(3)).await;
    Ok(number)
}

/// Waits until the front node can select this worker.
async fn wait_until_selectable(front: &Node, name: String) {
    let is_it = Filter::predicate(move |peer| peer.node.as_str() == name);
    front.wait_for_peers(&is_it.and(Filter::label("role", "worker")), 1, DEADLINE).await.unwrap();
}

/// Drains and restarts each worker of a pool under load.
async fn roll(front: Node, describe: impl Fn(&str) -> Builder) {
    let start = async |number: usize| {
        let name = format!("w{number}");
        let worker = describe(&name).label("role", "worker").start().unwrap();
        worker.serve("job", work).unwrap();
        wait_until_selectable(&front, name).await;
        worker
    };
    let mut pool = Vec::new();
    for number in 0..WORKERS {
        pool.push(start(number).await);
    }
    let callers = load(&front);
    for (number, worker) in pool.iter_mut().enumerate() {
        assert_eq!(worker.drain(DEADLINE).await, 0);
        *worker = start(number).await;
    }
    assert_eq!(end(&front, callers).await, []);
}

#[tokio::test]
async fn rolling_restart_fails_no_request() {
    let front = start("front");
    let address = front.address().unwrap().clone();
    bounded(roll(front, |id| describe(id).connect(&address))).await;
}

/// The usual deployment: a full mesh by gossip, with two links between any two nodes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rolling_restart_of_a_full_mesh_fails_no_request() {
    let front = describe("front").gossip(true).start().unwrap();
    let address = front.address().unwrap().clone();
    bounded(roll(front, |id| describe(id).gossip(true).connect(&address))).await;
}

/// Uses slow links with jitter.
#[tokio::test(start_paused = true)]
async fn rolling_restart_over_slow_links_fails_no_request() {
    for seed in 0..8 {
        let network = Network::new(seed);
        let delay_min = Duration::from_millis(1);
        let delay_max = Duration::from_millis(30);
        network.set_faults(Faults { delay_min, delay_max, loss: 0.0 });
        // Nodes with one seed would share their incarnation, and so their routing ids.
        let seeds = std::cell::RefCell::new(fastrand::Rng::with_seed(seed));
        let describe = |id: &str| {
            let builder = Node::builder(id).bind(format!("tcp://{id}.test:7"));
            let builder = builder.seed(seeds.borrow_mut().u64(..));
            builder.transport(network.transport(Default::default())).request_timeout(DEADLINE)
        };
        let front = describe("front").start().unwrap();
        let address = front.address().unwrap().clone();
        roll(front, |id| describe(id).connect(&address)).await;
    }
}

/// A pool is restarted while one worker crashes and another is very slow. Only the requests in
/// flight at the crashed worker fail, because they may have been executed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pool_under_load_survives_a_crash_a_restart_and_a_slow_worker() {
    let front = describe("front").gossip(true).start().unwrap();
    let address = front.address().unwrap().clone();
    let describe = |name: &str| {
        describe(name)
            .gossip(true)
            .label("role", "worker")
            .connect(&address)
            .request_timeout(DEADLINE)
    };
    let start = async |name: &str| {
        let worker = describe(name).start().unwrap();
        if name == "slow" {
            let slow = |from: Peer, number: usize| async move {
                tokio::time::sleep(Duration::from_millis(300)).await;
                work(from, number).await
            };
            worker.on("job").concurrent(1).backlog(0).request(slow).unwrap();
        } else {
            worker.serve("job", work).unwrap();
        }
        wait_until_selectable(&front, name.to_owned()).await;
        worker
    };
    let mut pool = Vec::new();
    for name in ["slow", "w1", "w2", "w3", "w4", "w5", "w6"] {
        pool.push(start(name).await);
    }
    let dies = Process::start(describe("dies"));
    dies.node.serve("job", work).unwrap();
    wait_until_selectable(&front, "dies".to_owned()).await;
    let mut dies = Some(dies);
    let callers = load(&front);
    for (number, worker) in pool.iter_mut().enumerate() {
        assert_eq!(worker.drain(DEADLINE).await, 0);
        let name = worker.id().to_string();
        *worker = start(&name).await;
        if number == 3 {
            dies.take().map(Process::kill);
        }
    }
    let errors = end(&front, callers).await;
    assert!(errors.len() <= CALLERS, "{errors:?}");
    let is_lost = |error: &RequestError| matches!(error, RequestError::PeerLost { peer } if peer.as_str() == "dies");
    assert!(errors.iter().all(is_lost), "{errors:?}");
}
