//! Calls by subject: announcements, the choice of a server, and retries. Time and network are
//! simulated.

mod context;
mod offers;
mod streams;

use std::collections::BTreeMap;
use std::future::{IntoFuture, pending, ready};
use std::time::Duration;

use tokio::time::{Instant, sleep};
use zmesh::call::Subject;
use zmesh::route::Filter;
use zmesh::transport::memory::{Network, Station};
use zmesh::{
    Builder, Effect, ErrorCode, HandlerError, HandlerId, Heartbeat, Node, Peer, RequestError,
};
use zmesh_testkit::waiting::DEADLINE;
use zmesh_transport::transport::Options;

const HUB: &str = "inproc://hub";
const SECOND: Duration = Duration::from_secs(1);
const NAME: Subject<(), String> = Subject::new("who.name");

/// A listening node in the zone `a`, and the network on which others dial it.
struct World {
    network: Network,
    hub: Node,
    station: Station,
}

impl World {
    fn new() -> Self {
        let network = Network::new(1);
        let (hub, station) = builder(&network, "hub");
        Self { hub: hub.bind(HUB).start().unwrap(), network, station }
    }

    async fn start(&self, name: &str, dial: impl FnOnce(Builder) -> Builder) -> (Node, Station) {
        let (builder, station) = builder(&self.network, name);
        let node = dial(builder).start().unwrap();
        node.wait_for_peers(&Filter::any(), 1, DEADLINE).await.unwrap();
        // Let the routes spread.
        sleep(SECOND).await;
        (node, station)
    }

    /// A node that only dials the hub.
    async fn peer(&self, name: &str) -> Node {
        self.start(name, |builder| builder.connect(HUB)).await.0
    }

    /// A node in a site of its own.
    async fn gateway(&self, name: &str) -> Node {
        self.start(name, |builder| builder.uplink(HUB)).await.0
    }
}

fn builder(network: &Network, name: &str) -> (Builder, Station) {
    let transport = network.transport(Options::default());
    let station = transport.station();
    let builder = Node::builder(name).label("zone", "a").heartbeat(Heartbeat::low_latency());
    (builder.transport(transport), station)
}

/// Serves a pattern with the node's name.
async fn serve_name(node: &Node, pattern: &str) -> HandlerId {
    let name = |from: Peer, (): ()| ready(Ok::<_, HandlerError>(from.node().id().to_string()));
    let id = node.serve(pattern, name).unwrap();
    node.announced().await;
    id
}

async fn serve_error(node: &Node, error: HandlerError) {
    NAME.serve(node, move |_, ()| ready(Err(error.clone()))).unwrap();
    node.announced().await;
}

/// Makes 12 calls, and returns how many each server got.
async fn shares(caller: &Node) -> String {
    let mut counts = BTreeMap::<String, u32>::new();
    for _ in 0..12 {
        *counts.entry(NAME.call(caller, &()).await.unwrap()).or_default() += 1;
    }
    counts.iter().map(|(name, count)| format!("{name}:{count}")).collect::<Vec<_>>().join(" ")
}

#[tokio::test(start_paused = true)]
async fn first_call_waits_for_links_gossip_and_routes() {
    let world = World::new();
    let (listener, _) = world.start("listener", |it| it.bind("inproc://l").connect(HUB)).await;
    let remote = world.gateway("remote").await;
    serve_name(&listener, "near").await;
    serve_name(&remote, "far").await;
    for (subject, server) in [("near", "listener"), ("far", "remote")] {
        let caller = builder(&world.network, subject).0.connect(HUB).start().unwrap();
        assert_eq!(caller.call(subject, &()).await, Ok(server.to_owned()));
    }
}

#[tokio::test(start_paused = true)]
async fn call_without_a_server_fails_immediately_and_names_the_subject() {
    let world = World::new();
    let caller = world.peer("caller").await;
    let began = Instant::now();
    let error = NAME.call(&caller, &()).await.unwrap_err();
    assert_eq!(error, RequestError::NotServed { subject: "who.name".into() });
    assert_eq!((error.code(), error.effect()), (ErrorCode::NoHandler, Effect::None));
    for subject in ["_call.watch", "a..b", "who.*", ""] {
        let error = caller.call::<_, ()>(subject, &()).await.unwrap_err();
        assert_eq!(error.code(), ErrorCode::InvalidSubject, "{subject:?}");
    }
    assert!(began.elapsed() < SECOND / 10);
    caller.stop().await;
    assert_eq!(NAME.call(&caller, &()).await, Err(RequestError::Stopped));
}

#[tokio::test(start_paused = true)]
async fn handlers_are_announced_and_withdrawn_across_sites() {
    let world = World::new();
    let caller = world.peer("caller").await;
    let server = world.gateway("server").await;
    caller.learn_subjects().await;
    let id = serve_name(&server, "who.*").await;
    assert!(caller.is_served("who.name", None) && !caller.is_served("who", None));
    assert_eq!(shares(&caller).await, "server:12");
    server.remove_handler(id);
    server.announced().await;
    assert!(!caller.is_served("who.name", None));
}

#[tokio::test(start_paused = true)]
async fn serving_sends_nothing_until_a_node_calls_and_is_no_subscription() {
    let world = World::new();
    let server = world.peer("server").await;
    let sent = server.status().counters.sent;
    let labels = server.labels();
    serve_name(&server, "who.name").await;
    assert_eq!((server.status().counters.sent, server.labels()), (sent, labels));
    assert_eq!(shares(&world.hub).await, "server:12");
    assert_eq!(world.hub.publish("who.name", &()).await.unwrap(), 0);
}

#[tokio::test(start_paused = true)]
async fn calls_prefer_the_zone_then_the_site_and_are_balanced_there() {
    let world = World::new();
    let (other_zone, _) = world.start("zone", |it| it.label("zone", "b").connect(HUB)).await;
    let other_site = world.gateway("site").await;
    let near = world.peer("near").await;
    for (node, expected) in [
        (&other_zone, "zone:12"),
        (&other_site, "site:12"),
        (&near, "near:12"),
        (&world.hub, "hub:6 near:6"),
    ] {
        serve_name(node, "who.name").await;
        assert_eq!(shares(&world.hub).await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn most_specific_pattern_gets_the_calls() {
    let world = World::new();
    let regex = world.peer("regex").await;
    let reply = |_: Peer, (): ()| ready(Ok::<_, HandlerError>("regex"));
    regex.on_regex("^who").request(reply).unwrap();
    assert_eq!(shares(&world.hub).await, "regex:12");
    let mut nodes = Vec::new();
    for (name, pattern) in [("a", ">"), ("b", "who.>"), ("c", "who.*"), ("d", "who.name")] {
        let node = world.peer(name).await;
        serve_name(&node, pattern).await;
        assert_eq!(shares(&world.hub).await, format!("{name}:12"));
        nodes.push(node);
    }
}

#[tokio::test(start_paused = true)]
async fn server_with_a_call_in_flight_is_chosen_last() {
    let world = World::new();
    let slow = world.peer("slow").await;
    let quick = world.peer("quick").await;
    NAME.serve(&slow, |_, ()| pending::<Result<String, HandlerError>>()).unwrap();
    world.hub.learn_subjects().await;
    let _in_flight = NAME.call(&world.hub, &()).into_future();
    serve_name(&quick, "who.name").await;
    assert_eq!(shares(&world.hub).await, "quick:12");
}

#[tokio::test(start_paused = true)]
async fn call_goes_elsewhere_only_after_no_effect() {
    let busy = HandlerError::new(ErrorCode::Busy, "later");
    for (error, goes_elsewhere) in [
        (HandlerError::declined("not mine"), true),
        (busy, true),
        (HandlerError::refused("no"), false),
        (HandlerError::failed("halfway"), false),
    ] {
        let world = World::new();
        let first = world.peer("first").await;
        let second = world.gateway("second").await;
        serve_error(&first, error.clone()).await;
        assert_eq!(NAME.call(&world.hub, &()).await.unwrap_err().code(), error.code);
        serve_name(&second, "who.name").await;
        let expected = if goes_elsewhere { Ok("second".to_owned()) } else { Err(error.code) };
        let result = NAME.call(&world.hub, &()).idempotent().await;
        assert_eq!(result.map_err(|error| error.code()), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn lost_server_fails_only_calls_that_reached_it_and_are_not_idempotent() {
    let world = World::new();
    let lost = world.peer("lost").await;
    let other = world.gateway("other").await;
    NAME.serve(&lost, |_, ()| pending::<Result<String, HandlerError>>()).unwrap();
    serve_name(&other, "who.name").await;
    let call = || NAME.call(&world.hub, &());
    let began = Instant::now();
    let stop = async {
        sleep(SECOND / 10).await;
        lost.stop().await;
    };
    let (once, again, ()) = tokio::join!(call(), call().idempotent(), stop);
    assert_eq!(once.unwrap_err().effect(), Effect::Unknown);
    assert_eq!(again.unwrap(), "other");
    assert_eq!(shares(&world.hub).await, "other:12");
    assert!(began.elapsed() < SECOND / 2);
}

#[tokio::test(start_paused = true)]
async fn silent_server_delays_one_idempotent_call_and_is_used_again_when_it_returns() {
    let world = World::new();
    let (silent, station) = world.start("silent", |it| it.connect(HUB)).await;
    let other = world.gateway("other").await;
    serve_name(&silent, "who.name").await;
    serve_name(&other, "who.name").await;
    assert_eq!(shares(&world.hub).await, "silent:12");
    world.network.partition(world.station, station);
    let began = Instant::now();
    assert_eq!(NAME.call(&world.hub, &()).idempotent().await.unwrap(), "other");
    assert_eq!(shares(&world.hub).await, "other:12");
    assert!(began.elapsed() < SECOND + SECOND / 10);

    // What changes during an outage is announced after it.
    sleep(10 * SECOND).await;
    serve_name(&silent, "new").await;
    world.network.heal();
    sleep(10 * SECOND).await;
    assert_eq!(shares(&world.hub).await, "silent:12");
    assert!(world.hub.is_served("new", None));
}

#[tokio::test(start_paused = true)]
async fn rolling_restart_fails_no_call() {
    let world = World::new();
    let slow = |from: Peer, (): ()| async move {
        sleep(SECOND / 50).await;
        Ok::<_, HandlerError>(from.node().id().to_string())
    };
    let mut servers = Vec::new();
    for name in ["one", "two"] {
        servers.push(world.peer(name).await);
        NAME.serve(servers.last().unwrap(), slow).unwrap();
    }
    let restart = async {
        for server in &mut servers {
            assert_eq!(server.drain(5 * SECOND).await, 0);
            *server = world.peer(server.id().as_str()).await;
            NAME.serve(server, slow).unwrap();
        }
    };
    let calls = async {
        loop {
            shares(&world.hub).await;
        }
    };
    tokio::select! { () = restart => {}, () = calls => {} }
    servers[1].announced().await;
    assert_eq!(shares(&world.hub).await, "one:6 two:6");
    servers[0].finish(SECOND).await;
    servers[1].finish(SECOND).await;
    assert!(!world.hub.is_served("who.name", None), "a draining node has withdrawn its subjects");
}
