//! Meshes that span sites, with real nodes: most of them listen nowhere, so that nobody can dial them.

use std::time::Duration;

use zmesh::keys::{KeyPair, Role};
use zmesh::route::{Choice, Filter};
use zmesh::site::Uplink;
use zmesh::{
    Address, Builder, Effect, ErrorCode, HandlerError, Node, Peer, RequestError, TickError,
};
use zmesh_testkit::waiting::{DEADLINE, until};

fn listen(name: &str) -> Builder {
    Node::builder(name).bind("tcp://127.0.0.1:0")
}

fn address(node: &Node) -> Address {
    node.address().unwrap().clone()
}

/// A handler that says who asked whom.
fn greets(node: &Node) {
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

/// Waits until a node can send to others, linked or not.
async fn reaches(node: &Node, others: &[&str]) {
    for other in others {
        until(&format!("{} reaches {other}", node.id()), async || {
            let linked = node.peers().iter().any(|peer| peer.node.as_str() == *other);
            let far = node.reachable().iter().any(|far| far.node.as_str() == *other);
            (linked || far).then_some(())
        })
        .await;
    }
}

/// A hub with a colleague, and a site of two behind it.
struct Sites {
    hub: Node,
    api: Node,
    gateway: Node,
    till: Node,
}

async fn sites() -> Sites {
    let hub = listen("hub").start().unwrap();
    // Otherwise it would take the place of the hub.
    let api = listen("api").connect(address(&hub)).uplinks_max(0).start().unwrap();
    let gateway = listen("gateway").uplink(address(&hub)).start().unwrap();
    // It only dials, and nobody but the gateway.
    let till = Node::builder("till").connect(address(&gateway)).start().unwrap();
    for (node, others) in [
        (&hub, ["api", "gateway", "till"]),
        (&api, ["hub", "gateway", "till"]),
        (&gateway, ["hub", "api", "till"]),
        (&till, ["hub", "api", "gateway"]),
    ] {
        greets(node);
        reaches(node, &others).await;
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
    // The sites have not become one: nobody was told where the others are.
    let names = |node: &Node| -> Vec<String> {
        node.peers().iter().map(|peer| peer.node.to_string()).collect()
    };
    assert_eq!(names(&api), ["hub"]);
    assert_eq!(names(&till), ["gateway"]);
    let far = api.reachable();
    let ways: Vec<_> =
        far.iter().map(|far| (far.node.as_str(), far.via.as_str(), far.hops)).collect();
    assert_eq!(ways, [("gateway", "hub", 1), ("till", "hub", 2)]);
    let joined = Uplink::Joined { hub: hub.id().clone(), address: address(&hub) };
    assert_eq!(gateway.uplink(), Some(joined));
    assert_eq!(till.uplink(), None);

    let (tell, mut told) = tokio::sync::mpsc::unbounded_channel();
    let heard = move |from: Peer, line: u32| {
        tell.send((from.id().to_string(), line)).unwrap();
        async {}
    };
    till.on_tick("chat", heard).unwrap();
    for line in 0..100_u32 {
        api.tick("till", "chat", &line).unwrap();
    }
    for line in 0..100 {
        assert_eq!(told.recv().await, Some(("api".to_owned(), line)));
    }
    // As ticks that wait for their handler.
    api.tick_wait("till", "chat", &100_u32).await.unwrap();
    assert_eq!(told.recv().await, Some(("api".to_owned(), 100)));
}

/// The caller learns who failed, with which code, and whether anything may have happened.
#[tokio::test]
async fn errors_say_across_hops_what_they_say_at_home() {
    let Sites { hub, api, gateway, till } = sites().await;
    let refuse = async |_: Peer, (): ()| -> Result<(), HandlerError> {
        Err(HandlerError::new(ErrorCode::Other(0x8001), "two\nlines"))
    };
    api.serve("refuse", refuse).unwrap();
    let refused: Result<(), _> = till.request("api", "refuse", &()).await;
    let (code, message) = (ErrorCode::Other(0x8001), "two\nlines".to_owned());
    assert_eq!(refused, Err(RequestError::Handler { peer: api.id().clone(), code, message }));
    let missing: RequestError = till.request::<_, ()>("api", "nothing", &()).await.unwrap_err();
    assert_eq!((missing.code(), missing.effect()), (ErrorCode::NoHandler, Effect::None));

    // The time left shrinks, and a handler that takes longer hears that nobody waits.
    let (tell, mut told) = tokio::sync::mpsc::unbounded_channel();
    let slow = move |from: Peer, (): ()| {
        let tell = tell.clone();
        async move {
            tell.send(from.time_left().unwrap()).unwrap();
            from.cancelled().await;
            tell.send(Duration::ZERO).unwrap();
            std::future::pending::<Result<(), HandlerError>>().await
        }
    };
    api.serve("slow", slow).unwrap();
    let limit = Duration::from_millis(300);
    let late = till.request::<_, ()>("api", "slow", &()).timeout(limit).await.unwrap_err();
    assert_eq!((late.code(), late.effect()), (ErrorCode::RequestTimeout, Effect::Unknown));
    assert!(told.recv().await.unwrap() <= limit);
    assert_eq!(told.recv().await, Some(Duration::ZERO));
    // So does one whose caller gives up.
    let request = till.request::<_, ()>("api", "slow", &()).into_future();
    let given_up = tokio::time::timeout(Duration::from_millis(50), request).await;
    assert!(given_up.is_err());
    told.recv().await.unwrap();
    let began = tokio::time::Instant::now();
    assert_eq!(told.recv().await, Some(Duration::ZERO));
    assert!(began.elapsed() < Duration::from_secs(3), "it heard of it before the deadline");

    // The hub dies with a request that the handler has.
    let request = tokio::spawn(till.request::<_, ()>("api", "slow", &()).into_future());
    told.recv().await.unwrap();
    hub.stop().await;
    let lost = request.await.unwrap().unwrap_err();
    assert_eq!((lost.code(), lost.effect()), (ErrorCode::PeerLost, Effect::Unknown), "{lost}");
    // What comes now is refused at once, and had no effect.
    until("the far site is gone", async || till.reachable().is_empty().then_some(())).await;
    let gone = greet(&till, "api").await.unwrap_err();
    assert_eq!((gone.code(), gone.effect()), (ErrorCode::NodeNotFound, Effect::None));
    assert!(matches!(till.tick("api", "chat", &1), Err(TickError::NoPeer { .. })));
    assert!(greet(&till, "gateway").await.is_ok(), "the site goes on by itself");
    assert!(gateway.reachable().is_empty());
}

/// Any one is asked as near as possible; all are asked wherever they are.
#[tokio::test]
async fn any_prefers_the_zone_and_all_are_all() {
    let worker = |name: &str, zone: &str| listen(name).label("role", "worker").label("zone", zone);
    let hub = worker("hub", "cloud").start().unwrap();
    let asker = listen("asker").label("zone", "shop").uplink(address(&hub)).start().unwrap();
    let near = worker("near", "shop").connect(address(&asker)).start().unwrap();
    let other = worker("other", "stock").connect(address(&asker)).start().unwrap();
    for node in [&hub, &near, &other] {
        greets(node);
    }
    reaches(&asker, &["hub", "near", "other"]).await;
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
    // Whoever is busy there is left out, and the others take over.
    near.stop().await;
    let elsewhere: String = asker.request_any(&workers, "greet", &()).await.unwrap();
    assert!(elsewhere != "near greets asker", "{elsewhere}");
}

/// Publishers and subscribers do not have to know where they are.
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
    until("the far subscriber is gone", async || {
        (api.publish("chat.tea", &0).await == Ok(1)).then_some(())
    })
    .await;
}

/// Every node of a site has the same uplink. One is connected; when it dies, another one is.
#[tokio::test]
async fn site_stays_connected_while_one_of_its_uplinks_lives() {
    let hub = listen("hub").start().unwrap();
    greets(&hub);
    let first = listen("first").uplink(address(&hub)).start().unwrap();
    reaches(&first, &["hub"]).await;
    let second = listen("second").connect(address(&first)).uplink(address(&hub)).start().unwrap();
    let third = Node::builder("third").connect(address(&second)).start().unwrap();
    reaches(&third, &["hub"]).await;
    until("the second stands by", async || {
        matches!(second.uplink(), Some(Uplink::StandingBy { .. })).then_some(())
    })
    .await;
    assert_eq!(greet(&third, "hub").await, Ok("hub greets third".to_owned()));
    first.stop().await;
    until("the second takes over", async || greet(&third, "hub").await.ok()).await;
    assert!(matches!(second.uplink(), Some(Uplink::Joined { .. })));
}

/// Three nodes are each behind the next. Whoever comes last is refused, since there is a way to it already; if all come
/// at once, one gives up. All reach each other either way.
#[tokio::test]
async fn circle_of_hubs_is_opened() {
    let dir = tempfile::tempdir().unwrap();
    let at = |name: &str| format!("ipc://{}/{name}", dir.path().display());
    let start = |name: &str, hub: &str| {
        let node = Node::builder(name).bind(at(name)).uplink(at(hub)).start().unwrap();
        greets(&node);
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
    until("two uplinks are enough", is_tree).await;
    for from in &nodes {
        for to in nodes.iter().filter(|to| to.id() != from.id()) {
            until("they reach each other", async || greet(from, to.id().as_str()).await.ok()).await;
        }
    }
}

/// A hub that has enough nodes sends others to its colleague, and both sites reach each other.
#[tokio::test]
async fn full_hub_names_another_one() {
    let hub = listen("hub").uplinks_max(1).start().unwrap();
    let colleague = listen("colleague").connect(address(&hub)).start().unwrap();
    reaches(&hub, &["colleague"]).await;
    let first = Node::builder("first").uplink(address(&hub)).start().unwrap();
    reaches(&colleague, &["first"]).await;
    let second = Node::builder("second").uplink(address(&hub)).start().unwrap();
    greets(&second);
    reaches(&first, &["second"]).await;
    assert_eq!(greet(&first, "second").await, Ok("second greets first".to_owned()));
    let joined = Uplink::Joined { hub: colleague.id().clone(), address: address(&colleague) };
    assert_eq!(second.uplink(), Some(joined));
    // The hub dies, and its node goes to the colleague as well.
    hub.stop().await;
    until("the first is back", async || greet(&first, "second").await.ok()).await;
}

/// With keys, a node speaks for itself alone, unless the allow-list says for whom else. Nobody becomes a member of
/// another site's replicas in this way.
#[tokio::test]
async fn hub_speaks_only_for_those_that_the_list_names() {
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
    let (client, peer) = (Role::Client, Role::Peer);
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
    let (till, mole) = (of_site("till"), of_site("mole"));
    greets(&api);
    reaches(&till, &["api"]).await;
    reaches(&api, &["till"]).await;
    assert_eq!(greet(&till, "api").await, Ok("api greets till".to_owned()));

    reaches(&mole, &["api"]).await;
    let refused = greet(&mole, "api").await.unwrap_err();
    assert_eq!((refused.code(), refused.effect()), (ErrorCode::Refused, Effect::None), "{refused}");
    assert!(refused.to_string().contains("hub refused"), "{refused}");
    assert!(hub.reachable().iter().all(|far| far.node.as_str() != "mole"));
}
