//! One script for each row of the messaging guarantees. Each returns what the application has seen,
//! and knows nothing of the route.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};
use zmesh::call::Sender;
use zmesh::route::Filter;
use zmesh::{Effect, HandlerError, Node, Peer, RequestError};

use super::world::{QUEUE_BYTES, World};

/// The steady scripts take this many steps, which outlasts the faults.
const STEPS: u32 = 140;
const STEP: Duration = Duration::from_millis(100);
const LONG: Duration = Duration::from_secs(40);

type Record = Arc<Mutex<Vec<u32>>>;

/// The results of the scripts.
#[derive(Debug, Eq, PartialEq)]
pub(super) struct Observed {
    pub(super) rows: Vec<String>,
    /// What depends on there being a route at all times.
    pub(super) availability: Vec<String>,
}

/// Runs the steady scripts while `faults` does, and then those that disturb an end.
pub(super) async fn observe(world: &World, faults: impl Future<Output = ()>) -> Observed {
    let caller = &world.node("caller");
    let server = &world.node("server");
    let (calls, ticks, publications, long, ()) = tokio::join!(
        calls(caller, server),
        ticks(caller, server),
        publications(caller, server),
        long_call_and_stream(caller, server),
        faults,
    );
    let (mut rows, availability): (Vec<_>, _) = [calls, ticks, publications].into_iter().unzip();
    rows.extend([long, errors(caller, server).await, large_replies(caller, server).await]);
    rows.extend([pause(world).await, drain_and_crash(world).await]);
    Observed { rows, availability }
}

fn outcome<T: std::fmt::Debug>(result: Result<T, RequestError>) -> String {
    format!("{:?}", result.map_err(|error| (error.code(), error.effect())))
}

/// Serves a subject that records its number, and sleeps for that many of `unit`.
fn recorder(server: &Node, subject: &str, unit: Duration) -> Record {
    let record = Record::default();
    let of_calls = Arc::clone(&record);
    let of_ticks = Arc::clone(&record);
    let serve = move |_: Peer, number: u32| {
        of_calls.lock().push(number);
        async move {
            sleep(unit * number).await;
            Ok::<_, HandlerError>(number)
        }
    };
    server.serve(subject, serve).unwrap();
    let tick = move |_: Peer, (number, _): (u32, String)| {
        of_ticks.lock().push(number);
        async {}
    };
    server.on_tick(subject, tick).unwrap();
    record
}

async fn calls(caller: &Node, server: &Node) -> (String, String) {
    let handled = recorder(server, "short", Duration::ZERO);
    let call = async |number: u32| {
        sleep(STEP * (number + 1)).await;
        let began = Instant::now();
        (caller.call::<_, u32>("short", &number).timeout(LONG).await, began.elapsed())
    };
    let results = join_all((0..STEPS).map(call)).await;
    let answered = Vec::from_iter(results.iter().filter_map(|it| it.0.clone().ok()));
    let errors = Vec::from_iter(results.iter().filter_map(|it| it.0.as_ref().err()));
    let unknown = errors.iter().filter(|it| it.effect() == Effect::Unknown).count();
    let slow = results.iter().filter(|it| it.1 > Duration::from_secs(2)).count();
    handled.lock().sort_unstable();
    let is_exact = *handled.lock() == answered;
    (
        format!("calls: handled once if answered: {is_exact}, {unknown} unknown"),
        format!("calls: {slow} slow, first error {:?}", errors.first()),
    )
}

async fn ticks(caller: &Node, server: &Node) -> (String, String) {
    let handled = recorder(server, "tick", Duration::ZERO);
    let mut accepted = Vec::new();
    for number in 0..STEPS {
        sleep(STEP).await;
        accepted.extend(caller.tick("server", "tick", &(number, "")).ok().map(|()| number));
    }
    sleep(Duration::from_secs(5)).await;
    let is_exact = *handled.lock() == accepted;
    (format!("ticks: all in order: {is_exact}"), format!("ticks: {} accepted", accepted.len()))
}

async fn publications(publisher: &Node, subscriber: &Node) -> (String, String) {
    let mut events = subscriber.subscribe("event").await.unwrap();
    let sent = Vec::from_iter(0..STEPS);
    let mut got = Vec::new();
    let mut losses = 0;
    for number in 0..STEPS {
        sleep(STEP).await;
        publisher.publish("event", &number).await.unwrap();
    }
    while let Ok(next) = timeout(Duration::from_secs(5), events.next()).await {
        match next {
            Ok(message) => got.push(message.unwrap().decode::<u32>().unwrap()),
            Err(_) => losses += 1,
        }
    }
    let is_told = losses > 0 || got.len() == STEPS as usize;
    (
        format!("publications: all in order: {}, losses are reported: {is_told}", got == sent),
        format!("publications: {} received, {losses} losses", got.len()),
    )
}

async fn long_call_and_stream(caller: &Node, server: &Node) -> String {
    recorder(server, "long", STEP);
    let rows = async |_: Peer, (): (), rows: Sender<u32>| {
        for number in 0..STEPS / 4 {
            rows.send(&number).await?;
            sleep(STEP * 4).await;
        }
        Ok::<_, HandlerError>(())
    };
    server.serve_stream("rows", rows).unwrap();
    sleep(STEP).await;
    let stream = async {
        let mut rows = caller.call::<_, u32>("rows", &()).timeout(LONG).stream().await?;
        let mut got = Vec::new();
        while let Some(row) = rows.next().await? {
            got.push(row);
        }
        Ok(got.into_iter().eq(0..STEPS / 4))
    };
    let (call, stream) =
        tokio::join!(caller.call::<_, u32>("long", &STEPS).timeout(LONG).into_future(), stream);
    format!("long call: {}, stream: {}", outcome(call), outcome(stream))
}

async fn errors(caller: &Node, server: &Node) -> String {
    let refuse = async |from: Peer, (): ()| {
        Err::<(), _>(HandlerError::refused(format!("{}\n{:?}", from.id(), from.headers().get("a"))))
    };
    server.serve("refuse", refuse).unwrap();
    let (cancelled, mut is_cancelled) = tokio::sync::mpsc::channel(1);
    let wait = move |from: Peer, (): ()| {
        let cancelled = cancelled.clone();
        async move {
            from.cancelled().await;
            Ok::<_, HandlerError>(cancelled.send(()).await.is_ok())
        }
    };
    server.serve("wait", wait).unwrap();
    let refused = caller.request::<_, ()>("server", "refuse", &()).header("a", "b").await;
    let the_server = Filter::predicate(|it| it.node.as_str() == "server");
    let missing = caller.request_any::<_, ()>(&the_server, "missing", &()).await;
    drop(timeout(STEP, caller.request::<_, bool>("server", "wait", &()).timeout(LONG)).await);
    let is_cancelled = timeout(STEP, is_cancelled.recv()).await.is_ok();
    let refused = refused.map_err(|it| it.to_string());
    format!("errors: {refused:?}, {}, cancelled: {is_cancelled}", outcome(missing))
}

/// The replies are six times the send queue.
async fn large_replies(caller: &Node, server: &Node) -> String {
    let large = async |_: Peer, (): ()| {
        sleep(STEP).await;
        Ok::<_, HandlerError>("x".repeat(QUEUE_BYTES / 4))
    };
    server.serve("large", large).unwrap();
    let request =
        |_| caller.request::<_, String>("server", "large", &()).timeout(LONG).into_future();
    format!("large replies: {}", join_all((0..24).map(request)).await.iter().flatten().count())
}

/// The server reads nothing for 3 s.
async fn pause(world: &World) -> String {
    let caller = world.node("caller");
    let server = world.node("server");
    let handled = recorder(&server, "flood", Duration::ZERO);
    let mut accepted = Vec::new();
    world.machine("server").hang(Duration::from_secs(3));
    let late = caller.request::<_, u32>("server", "flood", &999).timeout(STEP).await;
    let padding = "x".repeat(QUEUE_BYTES / 8);
    for number in 0..100 {
        sleep(STEP / 10).await;
        accepted.extend(caller.tick("server", "flood", &(number, &padding)).ok().map(|()| number));
    }
    sleep(Duration::from_secs(6)).await;
    format!(
        "pause: {}, only the accepted are handled: {}",
        outcome(late),
        *handled.lock() == accepted
    )
}

/// The server drains, finishes one request, and is killed during another.
async fn drain_and_crash(world: &World) -> String {
    let caller = world.node("caller");
    let server = world.node("server");
    let request = async |steps: u32| {
        outcome(caller.request::<_, u32>("server", "long", &steps).timeout(LONG).await)
    };
    let crash = async {
        sleep(STEP).await;
        server.finish(STEP * 10).await;
        let refused = request(0).await;
        world.machine("server").kill();
        (refused, Instant::now())
    };
    let (finished, lost, (refused, killed)) = tokio::join!(request(5), request(300), crash);
    let is_prompt = killed.elapsed() < Duration::from_secs(1);
    sleep(STEP * 5).await;
    format!(
        "drain: {finished}, {refused}; crash: {lost}, promptly: {is_prompt}, then {}",
        request(0).await
    )
}
