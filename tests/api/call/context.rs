//! What a nested call inherits from its handler.

use std::future::ready;
use std::time::Duration;

use tokio::time::sleep;
use zmesh::call::Context;
use zmesh::{HandlerError, Headers, Node, Peer, RequestError};

use super::{SECOND, World};

/// The seconds that a handler has left, rounded, and the names of its headers.
type Seen = (u128, Vec<String>);

/// A node that serves `seen`.
fn node() -> Node {
    let seen = |from: Peer, (): ()| {
        let names = from.headers().iter().map(|(name, _)| name.to_owned()).collect();
        let seconds = (from.time_left().unwrap().as_millis() + 500) / 1_000;
        ready(Ok::<Seen, HandlerError>((seconds, names)))
    };
    let node = World::new().hub;
    node.serve("seen", seen).unwrap();
    node
}

async fn nested(from: Peer, how: String) -> Result<Seen, HandlerError> {
    let node = from.node();
    sleep(SECOND).await;
    Ok(match how.as_str() {
        "call" => node.call("seen", &()).await?,
        "longer call" => node.call("seen", &()).timeout(9 * SECOND).await?,
        "detached call" => node.call("seen", &()).context(Context::default()).await?,
        "request" => node.request("hub", "seen", &()).await?,
        "task" => tokio::spawn(async move { node.call("seen", &()).await }).await??,
        _ => {
            tokio::spawn(from.context().scope(async move { node.call("seen", &()).await }))
                .await??
        }
    })
}

#[tokio::test(start_paused = true)]
async fn nested_calls_inherit_deadline_and_trace() {
    let node = node();
    node.serve("nested", nested).unwrap();
    for (how, outer, inner, is_traced) in [
        ("call", 3, 2, true),
        ("call", 31, 30, true),
        ("longer call", 3, 2, true),
        ("detached call", 3, 5, false),
        ("request", 3, 5, false),
        ("task", 3, 5, false),
        ("task in scope", 3, 2, true),
    ] {
        let call = node.call("nested", how).header("traceparent", "t").header("tenant", "a");
        let seen: Seen = call.timeout(outer * SECOND).await.unwrap();
        let names = Vec::from_iter(is_traced.then(|| "traceparent".to_owned()));
        assert_eq!(seen, (inner, names), "{how}");
    }
}

#[tokio::test(start_paused = true)]
async fn after_the_deadline_a_call_is_not_sent_but_a_request_is() {
    let node = node();
    let late = Context::new(Some(Duration::ZERO), Headers::new());
    late.scope(async {
        assert_eq!(node.call::<_, Seen>("seen", &()).await, Err(RequestError::Expired));
        assert_eq!(node.request::<_, Seen>("hub", "seen", &()).await, Ok((5, Vec::new())));
    })
    .await;
}
