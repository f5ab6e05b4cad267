//! Meshes that span sites, with real nodes. Some nodes do not listen, so they cannot be dialed.

use std::time::Duration;

use zmesh::keys::{KeyPair, Role};
use zmesh::route::{Choice, Filter};
use zmesh::site::Uplink;
use zmesh::transport::memory::{Faults, Network};
use zmesh::{
    Address, Builder, Effect, ErrorCode, HandlerError, Node, Peer, RequestError, TickError,
};
use zmesh_testkit::raw::Raw;
use zmesh_testkit::waiting::{DEADLINE, until};
use zmesh_transport::transport::Options;

fn listen(name: &str) -> Builder {
    Node::builder(name).bind("tcp://127.0.0.1:0")
}

fn address(node: &Node) -> Address {
    node.address().unwrap().clone()
}

/// Registers a handler whose reply names the callee and the caller.
fn serve_greet(node: &Node) {
    let name = node.id().clone();
    let greet = move |from: Peer, (): ()| {
        let answer = format!("{} greets {}", name, from.id());
        async move { Ok::<_, HandlerError>(answer) }
    };
    node.serve("greet", greet).unwrap();
}

async fn greet(from: &Node, to: &str) -> Result<String, RequestError> {
    from.request(to, "greet", &()).await
}

/// Waits until a node can reach all of `others`, directly or through hubs.
async fn wait_reachable(node: &Node, others: &[&str]) {
    for other in others {
        until(&format!("{} reaches {other}", node.id()), async || {
            let linked = node.peers().iter().any(|peer| peer.node.as_str() == *other);
            let remote = node.reachable().iter().any(|remote| remote.node.as_str() == *other);
            (linked || remote).then_some(())
        })
        .await;
    }
}

/// Two sites of two nodes each: `hub` and `api`, and behind an uplink `gateway` and `till`.
struct Sites {
    hub: Node,
    api: Node,
    gateway: Node,
    till: Node,
}

async fn sites() -> Sites {
    let hub = listen("hub").start().unwrap();
    // Otherwise this node could replace the hub.
    let api = listen("api").connect(address(&hub)).uplinks_max(0).start().unwrap();
    let gateway = listen("gateway").uplink(address(&hub)).start().unwrap();
    // A dial-only node, linked only to the gateway.
    let till = Node::builder("till").connect(address(&gateway)).start().unwrap();
    for (node, others) in [
        (&hub, ["api", "gateway", "till"]),
        (&api, ["hub", "gateway", "till"]),
        (&gateway, ["hub", "api", "till"]),
        (&till, ["hub", "api", "gateway"]),
    ] {
        serve_greet(node);
        wait_reachable(node, &others).await;
    }
    Sites { hub, api, gateway, till }
}

#[tokio::test]
async fn nodes_of_two_sites_reach_each_other_and_are_not_linked() {
    let Sites { hub, api, gateway, till } = sites().await;
    for (from, to) in [(&till, &api), (&api, &till), (&gateway, &api), (&hub, &till)] {
        let expected = format!("{} greets {}", to.id(), from.id());
        assert_eq!(greet(from, to.id().as_str()).await, Ok(expected));
    }
    // The sites stay separate: addresses are not gossiped across the uplink.
    let names = |node: &Node| -> Vec<String> {
        node.peers().iter().map(|peer| peer.node.to_string()).collect()
    };
    assert_eq!(names(&api), ["hub"]);
    assert_eq!(names(&till), ["gateway"]);
    let remote = api.reachable();
    let routes: Vec<_> = remote
        .iter()
        .map(|remote| (remote.node.as_str(), remote.via.as_str(), remote.hops))
        .collect();
    assert_eq!(routes, [("gateway", "hub", 1), ("till", "hub", 2)]);
    let joined = Uplink::Joined { hub: hub.id().clone(), address: address(&hub) };
    assert_eq!(gateway.uplink(), Some(joined));
    assert_eq!(till.uplink(), None);

    let (sender, mut received) = tokio::sync::mpsc::unbounded_channel();
    let handler = move |from: Peer, line: u32| {
        sender.send((from.id().to_string(), line)).unwrap();
        async {}
    };
    till.on_tick("chat", handler).unwrap();
    for line in 0..100_u32 {
        api.tick("till", "chat", &line).unwrap();
    }
    for line in 0..100 {
        assert_eq!(received.recv().await, Some(("api".to_owned(), line)));
    }
    // The same with backpressure.
    api.tick_wait("till", "chat", &100_u32).await.unwrap();
    assert_eq!(received.recv().await, Some(("api".to_owned(), 100)));
}

/// The caller learns which node failed, with which code, and whether the request may have had an
/// effect.
#[tokio::test]
async fn errors_are_the_same_across_hops_as_within_a_site() {
    let Sites { hub, api, gateway, till } = sites().await;
    let refuse = async |_: Peer, (): ()| -> Result<(), HandlerError> {
        Err(HandlerError::new(ErrorCode::Other(0x8001), "two\nlines"))
    };
    api.serve("refuse", refuse).unwrap();
    let refused: Result<(), _> = till.request("api", "refuse", &()).await;
    let code = ErrorCode::Other(0x8001);
    let message = "two\nlines".to_owned();
    assert_eq!(refused, Err(RequestError::Handler { peer: api.id().clone(), code, message }));
    let missing: RequestError = till.request::<_, ()>("api", "nothing", &()).await.unwrap_err();
    assert_eq!((missing.code(), missing.effect()), (ErrorCode::NoHandler, Effect::None));

    // The time left shrinks along the route, and a handler that exceeds it is cancelled.
    let (sender, mut received) = tokio::sync::mpsc::unbounded_channel();
    let slow = move |from: Peer, (): ()| {
        let sender = sender.clone();
        async move {
            sender.send(from.time_left().unwrap()).unwrap();
            from.cancelled().await;
            sender.send(Duration::ZERO).unwrap();
            std::future::pending::<Result<(), HandlerError>>().await
        }
    };
    api.serve("slow", slow).unwrap();
    let limit = Duration::from_millis(300);
    let late = till.request::<_, ()>("api", "slow", &()).timeout(limit).await.unwrap_err();
    assert_eq!((late.code(), late.effect()), (ErrorCode::RequestTimeout, Effect::Unknown));
    assert!(received.recv().await.unwrap() <= limit);
    assert_eq!(received.recv().await, Some(Duration::ZERO));
    // A handler is also cancelled when its caller drops the request.
    let request = till.request::<_, ()>("api", "slow", &()).timeout(10 * DEADLINE).into_future();
    tokio::select! {
        result = request => panic!("{result:?}"),
        _ = received.recv() => {}
    }
    assert_eq!(tokio::time::timeout(DEADLINE, received.recv()).await, Ok(Some(Duration::ZERO)));

    // The hub stops while the handler is running, and no other route appears within the ghost timeout.
    let request =
        tokio::spawn(till.request::<_, ()>("api", "slow", &()).timeout(DEADLINE).into_future());
    received.recv().await.unwrap();
    hub.stop().await;
    let lost = request.await.unwrap().unwrap_err();
    assert_eq!((lost.code(), lost.effect()), (ErrorCode::PeerLost, Effect::Unknown), "{lost}");
    // Later requests are refused immediately and have no effect.
    until("the remote site is gone", async || till.reachable().is_empty().then_some(())).await;
    let gone = greet(&till, "api").await.unwrap_err();
    assert_eq!((gone.code(), gone.effect()), (ErrorCode::NodeNotFound, Effect::None));
    assert!(matches!(till.tick("api", "chat", &1), Err(TickError::NoPeer { .. })));
    assert!(greet(&till, "gateway").await.is_ok(), "the site keeps working in isolation");
    assert!(gateway.reachable().is_empty());
}

/// `request_any` prefers the nearest peer; `request_all` reaches peers in all sites.
#[tokio::test]
async fn any_prefers_the_local_zone_and_all_reaches_every_site() {
    let worker = |name: &str, zone: &str| listen(name).label("role", "worker").label("zone", zone);
    let hub = worker("hub", "cloud").start().unwrap();
    let asker = listen("asker").label("zone", "shop").uplink(address(&hub)).start().unwrap();
    let near = worker("near", "shop").connect(address(&asker)).start().unwrap();
    let other = worker("other", "stock").connect(address(&asker)).start().unwrap();
    for node in [&hub, &near, &other] {
        serve_greet(node);
    }
    wait_reachable(&asker, &["hub", "near", "other"]).await;
    let workers = Filter::label("role", "worker");
    for choice in [Choice::Random, Choice::RoundRobin, Choice::LeastInFlight] {
        for _ in 0..5 {
            let answer: String =
                asker.request_any(&workers, "greet", &()).choose(choice.clone()).await.unwrap();
            assert_eq!(answer, "near greets asker");
        }
    }
    let all = asker.request_all::<_, String>(&workers, "greet", &()).await.unwrap();
    let names: Vec<&str> = all.iter().map(|(node, _)| node.as_str()).collect();
    assert_eq!(names, ["hub", "near", "other"]);
    assert!(all.iter().all(|(_, answer)| answer.is_ok()), "{all:?}");
    // When the worker in the local zone stops, the others take over.
    near.stop().await;
    let elsewhere: String = asker.request_any(&workers, "greet", &()).await.unwrap();
    assert!(elsewhere != "near greets asker", "{elsewhere}");
}

/// Publishers and subscribers need not know each other's site.
#[tokio::test]
async fn subscriptions_reach_across_hubs() {
    let Sites { hub, api, gateway, till } = sites().await;
    let mut rooms = Vec::new();
    for node in [&hub, &api, &gateway, &till] {
        rooms.push(node.subscribe("chat.*").await.unwrap());
    }
    for line in 0..50_u32 {
        assert_eq!(till.publish("chat.tea", &line).await, Ok(3));
    }
    for room in &mut rooms[..3] {
        for line in 0..50_u32 {
            let message = tokio::time::timeout(DEADLINE, room.next()).await.unwrap();
            let message = message.unwrap().unwrap();
            assert_eq!((message.from.as_str(), message.decode::<u32>().unwrap()), ("till", line));
        }
    }
    gateway.stop().await;
    until("the remote subscriber is gone", async || {
        (api.publish("chat.tea", &0).await == Ok(1)).then_some(())
    })
    .await;
}

/// The nodes of a site share an uplink address. One connects, and another takes over when it fails.
#[tokio::test]
async fn site_stays_connected_while_one_of_its_uplinks_is_up() {
    let hub = listen("hub").start().unwrap();
    serve_greet(&hub);
    let first = listen("first").uplink(address(&hub)).start().unwrap();
    wait_reachable(&first, &["hub"]).await;
    let second = listen("second").connect(address(&first)).uplink(address(&hub)).start().unwrap();
    let third = Node::builder("third").connect(address(&second)).start().unwrap();
    wait_reachable(&third, &["hub"]).await;
    until("the second stands by", async || {
        matches!(second.uplink(), Some(Uplink::StandingBy { .. })).then_some(())
    })
    .await;
    assert_eq!(greet(&third, "hub").await, Ok("hub greets third".to_owned()));
    first.stop().await;
    until("the second takes over", async || greet(&third, "hub").await.ok()).await;
    assert!(matches!(second.uplink(), Some(Uplink::Joined { .. })));
}

#[tokio::test(start_paused = true)]
async fn draining_hub_and_gateway_are_replaced_without_a_failed_request() {
    let network = Network::new(1);
    let delay = Duration::from_millis(20);
    network.set_faults(Faults { delay_min: delay, delay_max: delay, loss: 0.0 });
    let at = |name: &str| format!("tcp://{name}:7700");
    let node = |name: &str| {
        Node::builder(name).transport(network.transport(Options::default())).bind(at(name))
    };
    let hubs = ["hub1", "hub2"].map(|name| node(name).connect(at("api")).start().unwrap());
    let api = node("api").uplinks_max(0).start().unwrap();
    let till = node("till").start().unwrap();
    let mut gateways = Vec::new();
    for name in ["gateway1", "gateway2"] {
        let gateway = node(name).connect(at("till")).uplink(at("hub1")).uplink(at("hub2"));
        gateways.push(gateway.start().unwrap());
        tokio::time::sleep(Duration::from_secs(10)).await;
    }
    [&api, &till].into_iter().for_each(serve_greet);
    let requests = async {
        loop {
            let (there, back) = tokio::join!(greet(&till, "api"), greet(&api, "till"));
            there.and(back).unwrap();
        }
    };
    let restarts = async {
        for node in [&hubs[0], &gateways[0]] {
            assert_eq!(node.drain(DEADLINE).await, 0);
            tokio::time::sleep(Duration::from_secs(10)).await;
        }
    };
    tokio::select! {
        biased;
        () = restarts => {}
        () = requests => {}
    }
    assert_eq!(gateways[1].sites().uplink_outages + gateways[0].sites().uplink_outages, 0);
}

/// Each hub accepts its gateway before it learns of the other. The gateways have equal seeds, so
/// chance does not keep both from leaving.
#[tokio::test(start_paused = true)]
async fn surplus_uplink_is_closed_without_a_failed_request() {
    let network = Network::new(1);
    let delay = Duration::from_millis(20);
    network.set_faults(Faults { delay_min: delay, delay_max: delay, loss: 0.0 });
    let at = |name: &str| format!("tcp://{name}:7700");
    let node = |name: &str, seed| {
        Node::builder(name)
            .seed(seed)
            .transport(network.transport(Options::default()))
            .bind(at(name))
    };
    let nodes = [
        node("hub1", 2),
        node("hub2", 3).connect(at("hub1")),
        node("gateway1", 1).uplink(at("hub1")),
        node("gateway2", 1).connect(at("gateway1")).uplink(at("hub2")),
    ];
    let nodes = nodes.map(|node| node.start().unwrap());
    nodes.iter().for_each(serve_greet);
    tokio::time::sleep(Duration::from_secs(1)).await;
    let joined = || nodes.iter().filter(|it| matches!(it.uplink(), Some(Uplink::Joined { .. })));
    assert_eq!(joined().count(), 2);
    let (hubs, gateways) = nodes.split_at(2);
    let pairs = hubs.iter().flat_map(|hub| gateways.iter().map(move |gateway| (hub, gateway)));
    let end = tokio::time::Instant::now() + Duration::from_secs(70);
    let requests = pairs.flat_map(|(a, b)| [(a, b), (b, a)]).map(async |(from, to)| {
        while tokio::time::Instant::now() < end {
            greet(from, to.id().as_str()).await.unwrap();
        }
    });
    futures_util::future::join_all(requests).await;
    assert_eq!(joined().count(), 1);
    assert_eq!(gateways.iter().map(|it| it.peers().len()).sum::<usize>(), 3, "one uplink is left");
}

/// Three nodes each have an uplink to the next. The last to connect is refused, since a route to it
/// already exists; if all connect concurrently, one backs off. Either way all nodes reach each
/// other.
#[tokio::test]
async fn cycle_of_hubs_is_broken() {
    let dir = tempfile::tempdir().unwrap();
    let at = |name: &str| format!("ipc://{}/{name}", dir.path().display());
    let start = |name: &str, hub: &str| {
        let node = Node::builder(name).bind(at(name)).uplink(at(hub)).start().unwrap();
        serve_greet(&node);
        node
    };
    let nodes = [start("a", "b"), start("b", "c"), start("c", "a")];
    let is_tree = async || {
        let is = |wanted: fn(&Uplink) -> bool| {
            nodes.iter().filter(|node| node.uplink().is_some_and(|uplink| wanted(&uplink))).count()
        };
        let joined = is(|uplink| matches!(uplink, Uplink::Joined { .. }));
        let standing_by = is(|uplink| matches!(uplink, Uplink::StandingBy { .. }));
        ((joined, standing_by) == (2, 1)).then_some(())
    };
    until("exactly two uplinks are active", is_tree).await;
    for from in &nodes {
        for to in nodes.iter().filter(|to| to.id() != from.id()) {
            until("they reach each other", async || greet(from, to.id().as_str()).await.ok()).await;
        }
    }
}

/// A full hub redirects uplinks to another node of its site, and both sites reach each other.
#[tokio::test]
async fn full_hub_redirects_to_another_one() {
    let hub = listen("hub").uplinks_max(1).start().unwrap();
    let colleague = listen("colleague").connect(address(&hub)).start().unwrap();
    wait_reachable(&hub, &["colleague"]).await;
    let first = Node::builder("first").uplink(address(&hub)).start().unwrap();
    wait_reachable(&colleague, &["first"]).await;
    let second = Node::builder("second").uplink(address(&hub)).start().unwrap();
    serve_greet(&second);
    wait_reachable(&first, &["second"]).await;
    assert_eq!(greet(&first, "second").await, Ok("second greets first".to_owned()));
    let joined = Uplink::Joined { hub: colleague.id().clone(), address: address(&colleague) };
    assert_eq!(second.uplink(), Some(joined));
    // When the hub stops, its uplinked node moves to the other hub too.
    hub.stop().await;
    until("the first node has reconnected", async || greet(&first, "second").await.ok()).await;
}

/// Time is simulated. During the longer outage the sites fall back on one of them as their hub.
#[tokio::test(start_paused = true)]
async fn fifty_sites_are_back_within_a_second_of_their_hub() {
    let network = Network::new(1);
    let builder = |name: &str| {
        let transport = network.transport(Options::default());
        Node::builder(name).transport(transport).bind(format!("inproc://{name}"))
    };
    let shop = |number| builder(&format!("shop{number}")).uplink("inproc://hub").start().unwrap();
    let mut hub = builder("hub").start().unwrap();
    let shops: Vec<Node> = (0..50).map(shop).collect();
    hub.wait_for_peers(&Filter::any(), 50, DEADLINE).await.unwrap();
    for outage in [0, 5] {
        tokio::time::sleep(Duration::from_secs(1)).await;
        hub.stop().await;
        tokio::time::sleep(Duration::from_secs(outage)).await;
        hub = builder("hub").start().unwrap();
        hub.wait_for_peers(&Filter::any(), 50, Duration::from_secs(1)).await.unwrap();
    }
    assert!(shops.iter().all(|shop| shop.sites().uplink_outages == 2));
}

/// With keys, a node may speak only for itself, unless the allow-list names others. This never
/// makes a node a member of another site's Raft groups.
#[tokio::test]
async fn hub_speaks_only_for_the_nodes_in_the_allow_list() {
    let names = ["hub", "api", "gateway", "till", "mole"];
    let keys: Vec<KeyPair> = names.iter().map(|_| KeyPair::generate().unwrap()).collect();
    let started = |name: &str, may: &[(&str, Role)], speakers: &[&str]| {
        let place = |name: &str| names.iter().position(|known| *known == name).unwrap();
        let line =
            |(name, role): &(&str, Role)| format!("{name} {role} {}", keys[place(name)].public());
        let lines: Vec<String> = may.iter().map(line).collect();
        let list = [lines.join("\n"), speakers.join("\n")].join("\n");
        listen(name).keys(keys[place(name)].clone()).allow(list.parse().unwrap())
    };
    let client = Role::Client;
    let peer = Role::Peer;
    let may = [("api", peer), ("gateway", client)];
    let hub = started("hub", &may, &["gateway speaks-for till"]).start().unwrap();
    let api = started("api", &[("hub", peer)], &["hub speaks-for *"]);
    let api = api.connect(address(&hub)).start().unwrap();
    let may = [("hub", client), ("till", peer), ("mole", peer)];
    let gateway = started("gateway", &may, &["hub speaks-for api"]).uplink(address(&hub));
    let gateway = gateway.start().unwrap();
    let of_site = |name: &str| {
        let node = started(name, &[("gateway", peer)], &["gateway speaks-for api hub"]);
        node.connect(address(&gateway)).start().unwrap()
    };
    let till = of_site("till");
    let mole = of_site("mole");
    serve_greet(&api);
    wait_reachable(&till, &["api"]).await;
    wait_reachable(&api, &["till"]).await;
    assert_eq!(greet(&till, "api").await, Ok("api greets till".to_owned()));

    wait_reachable(&mole, &["api"]).await;
    let refused = greet(&mole, "api").await.unwrap_err();
    assert_eq!((refused.code(), refused.effect()), (ErrorCode::Refused, Effect::None), "{refused}");
    assert!(refused.to_string().contains("hub refused"), "{refused}");
    assert!(hub.reachable().iter().all(|remote| remote.node.as_str() != "mole"));
}

/// Neither announces tunnels, but only the other program has none.
#[tokio::test]
async fn node_at_the_label_limit_is_reached_from_another_site_and_a_minimal_client_is_not_offered()
{
    let Sites { hub, api: _api, gateway: _gateway, till } = sites().await;
    let _minimal = Raw::join("minimal", &address(&hub)).await;
    let mut crowded = Node::builder("crowded").connect(address(&hub));
    for number in 0..64 {
        crowded = crowded.label(format!("label-{number}"), "x");
    }
    let crowded = crowded.start().unwrap();
    serve_greet(&crowded);
    wait_reachable(&till, &["crowded"]).await;
    assert_eq!(greet(&till, "crowded").await.unwrap(), "crowded greets till");
    assert!(till.reachable().iter().all(|remote| remote.node.as_str() != "minimal"));
}
