//! A worker pool with dynamic membership. The host may refuse a worker, jobs go to the least loaded
//! worker, and a worker that leaves first drains its in-flight jobs.
//!
//! ```text
//! eve is refused: the node accepts no more peers
//! 6 jobs: ada 3, bob 3
//! ada leaves with 2 jobs in flight, the next 2 go to bob
//! 6 of 6 jobs are done: ada 2, bob 4
//! eve is accepted: 4 jobs: bob 2, eve 2
//! ```

#![expect(clippy::print_stdout, reason = "an example shows its result")]

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use zmesh::link::dialer::DialerEvent;
use zmesh::route::Filter;
use zmesh::{Address, Event, HandlerError, Node, Peer, RequestError};

const TIMEOUT: Duration = Duration::from_secs(20);
/// Number of jobs that one worker runs concurrently.
const CONCURRENCY: usize = 8;

/// A worker is a node that dials the host. Each job waits for a permit from `work`.
fn worker(id: &'static str, host: &Address, work: &Arc<Semaphore>) -> Node {
    let node = Node::builder(id).label("role", "worker").connect(host).start().expect("valid");
    let work = Arc::clone(work);
    let job = move |_from: Peer, _job: u32| {
        let work = Arc::clone(&work);
        async move {
            work.acquire().await.expect("never closed").forget();
            Ok::<_, HandlerError>(id.to_owned())
        }
    };
    node.on("job").concurrent(CONCURRENCY).backlog(100).request(job).expect("a valid pattern");
    node
}

/// Sends each job to the worker with the fewest jobs in flight.
fn dispatch(host: &Node, jobs: u32, into: &mut JoinSet<Result<String, RequestError>>) {
    for job in 0..jobs {
        let request = host.request_any(&Filter::label("role", "worker"), "job", &job);
        into.spawn(request.timeout(TIMEOUT).into_future());
    }
}

/// Waits for every job, and returns the number that each worker completed.
async fn done(jobs: &mut JoinSet<Result<String, RequestError>>) -> Result<String, RequestError> {
    let mut counts = BTreeMap::<String, u32>::new();
    while let Some(done) = jobs.join_next().await {
        *counts.entry(done.expect("a job does not panic")?).or_default() += 1;
    }
    let each: Vec<_> = counts.iter().map(|(worker, count)| format!("{worker} {count}")).collect();
    Ok(each.join(", "))
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let host = Node::builder("host").bind("tcp://127.0.0.1:0").peers_max(2).start()?;
    let address = host.address().ok_or("not bound")?.clone();
    let workers = Filter::label("role", "worker");
    let work = Arc::new(Semaphore::new(0));
    let mut jobs = JoinSet::new();

    let ada = worker("ada", &address, &work);
    let _bob = worker("bob", &address, &work);
    host.wait_for_peers(&workers, 2, TIMEOUT).await?;
    let eve = worker("eve", &address, &work);
    let mut events = eve.events();
    while let Some(event) = events.next().await? {
        if let Event::Client { event: DialerEvent::Refused { reason }, .. } = event {
            println!("eve is refused: {reason}");
            break;
        }
    }
    eve.stop().await;

    dispatch(&host, 6, &mut jobs);
    work.add_permits(6);
    println!("6 jobs: {}", done(&mut jobs).await?);

    // Four jobs are in flight, two per worker, when ada starts to drain.
    dispatch(&host, 4, &mut jobs);
    let mut events = host.events();
    // A draining node accepts no new jobs, finishes those in flight, and then leaves.
    let leaving = tokio::spawn(async move { ada.drain(TIMEOUT).await });
    while !matches!(events.next().await?, None | Some(Event::PeerLabels { .. })) {}
    dispatch(&host, 2, &mut jobs);
    println!("ada leaves with 2 jobs in flight, the next 2 go to bob");
    work.add_permits(6);
    println!("6 of 6 jobs are done: {}", done(&mut jobs).await?);
    leaving.await?;

    let _eve = worker("eve", &address, &work);
    host.wait_for_peers(&workers, 2, TIMEOUT).await?;
    dispatch(&host, 4, &mut jobs);
    work.add_permits(4);
    println!("eve is accepted: 4 jobs: {}", done(&mut jobs).await?);
    Ok(())
}
