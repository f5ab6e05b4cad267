//! Nodes that reach each other through relays, on real sockets. `tests/sim/routes` has all guarantees.
#![cfg(feature = "testing")]

use tokio::time::timeout;
use zmesh::access::{Account, Change};
use zmesh::host::Host;
use zmesh::keys::{AllowList, KeyPair, Role};
use zmesh::replica::ReplicaSettings;
use zmesh::route::Filter;
use zmesh::{Builder, ErrorCode, HandlerError, Node, Peer, RelayReason};
use zmesh_testkit::waiting::{DEADLINE, until};

fn listening(name: &str) -> Builder {
    zmesh_testkit::node(name).bind("tcp://127.0.0.1:0")
}

async fn dialing(builder: Builder, relay: &Node) -> Node {
    let node = builder.connect(relay.address().unwrap()).request_timeout(DEADLINE).start().unwrap();
    node.wait_for_peers(&Filter::any(), 1, DEADLINE).await.unwrap();
    node
}

async fn reaches(node: &Node, other: &Node) {
    let route = async || node.reachable().into_iter().find(|it| it.node == *other.id());
    until("the route", route).await;
}

/// Returns the caller's name and identity.
async fn who(from: Peer, (): ()) -> Result<String, HandlerError> {
    let identity = from.identity().map_or("nobody", |it| it.name().as_str());
    Ok(format!("{} as {identity}", from.id()))
}

#[tokio::test]
async fn publication_reaches_a_subscriber_that_only_dials() {
    let relay = listening("relay").start().unwrap();
    let mailer = dialing(zmesh_testkit::node("mailer"), &relay).await;
    let mut orders = mailer.subscribe("orders.>").await.unwrap();
    let shop = dialing(zmesh_testkit::node("shop"), &relay).await;
    reaches(&mailer, &shop).await;
    let counted = mailer.wait_for_peers(&Filter::any(), 2, std::time::Duration::ZERO).await;
    assert!(counted.is_err(), "another client does not count as a peer");
    until("the subscription", async || shop.subscribers().pop()).await;
    assert_eq!(shop.publish("orders.new", "a book").await.unwrap(), 1);
    let order = timeout(DEADLINE, orders.next()).await.unwrap().unwrap().unwrap();
    assert_eq!((order.from.as_str(), order.subject()), ("shop", "orders.new"));
}

#[tokio::test]
async fn subscriber_that_stops_costs_its_publishers_nothing() {
    let relay = listening("relay").start().unwrap();
    let shop = dialing(zmesh_testkit::node("shop"), &relay).await;
    let mailer = dialing(zmesh_testkit::node("mailer"), &relay).await;
    let _orders = mailer.subscribe("orders.>").await.unwrap();
    for publisher in [&relay, &shop] {
        until("the subscription", async || publisher.subscribers().pop()).await;
    }
    mailer.stop().await;
    for publisher in [&relay, &shop] {
        until("its end", async || publisher.subscribers().is_empty().then_some(())).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn large_replies_outlast_their_relay() {
    let first = listening("first").start().unwrap();
    let second = dialing(listening("second"), &first).await;
    let node = |name| dialing(zmesh_testkit::node(name).queue(100, 1 << 20), &first);
    let server = node("server").await;
    let caller = node("caller").await;
    let large = async |_: Peer, digit: u8| Ok::<_, HandlerError>(digit.to_string().repeat(200_000));
    server.serve("large", large).unwrap();
    for node in [&server, &caller] {
        until("both links", async || (node.peers().len() == 2).then_some(())).await;
    }
    reaches(&caller, &server).await;
    let request = async |number: u8| {
        let reply: String = caller.request("server", "large", &(number % 10)).await.unwrap();
        assert!(reply == (number % 10).to_string().repeat(200_000));
        if number == 0 {
            let route = caller.reachable().pop().unwrap();
            assert_eq!(route.reason, RelayReason::NotListening);
            if route.via == *first.id() { &first } else { &second }.stop().await;
        }
    };
    futures_util::future::join_all((0..60).map(request)).await;
}

#[tokio::test]
async fn service_that_listens_is_relayed_only_while_it_is_not_dialed() {
    let relay = listening("relay").start().unwrap();
    let server = dialing(zmesh_testkit::node("server").listen(true), &relay).await;
    let caller = dialing(zmesh_testkit::node("caller").gossip(false), &relay).await;
    reaches(&caller, &server).await;
    assert_eq!(caller.reachable()[0].reason, RelayReason::NotConnected);
    caller.connect(server.address().unwrap().clone()).unwrap();
    until("the link", async || caller.peer("server")).await;
    assert_eq!(caller.reachable(), []);
}

/// Each client reaches one of two relays, and only the first relay accepts the guest.
#[tokio::test]
async fn identity_crosses_two_relays_if_both_accept_it() {
    let keys = |number: u8| KeyPair::from_secret(&[number; 32]).unwrap();
    let list = |count| {
        let lines =
            (1..).zip(["n1 peer", "n2 peer", "shop client", "mailer client", "guest client"]);
        let lines = lines.take(count).map(|(key, it)| format!("{it} {}\n", keys(key).public()));
        String::from_iter(lines).parse::<AllowList>().unwrap()
    };
    let first = listening("n1").keys(keys(1)).allow(list(5)).start().unwrap();
    let second = dialing(listening("n2").keys(keys(2)).allow(list(4)), &first).await;
    until("the link", async || first.peer("n2")).await;
    let client =
        |name, key, relay| dialing(zmesh_testkit::node(name).keys(keys(key)).gossip(false), relay);
    let shop = client("shop-7", 3, &first).await;
    let guest = client("shop-8", 5, &first).await;
    let mailer = client("mailer-7", 4, &second).await;
    mailer.serve("who", who).unwrap();
    reaches(&shop, &mailer).await;
    reaches(&guest, &mailer).await;
    assert_eq!(shop.request::<_, String>("mailer-7", "who", &()).await.unwrap(), "shop-7 as shop");
    let denied = guest.request::<_, String>("mailer-7", "who", &()).await.unwrap_err();
    assert_eq!(denied.code(), ErrorCode::Refused, "{denied}");

    // Nobody learns the address of a client.
    let unlisted = dialing(listening("mailer-8").keys(keys(4)).allow(list(4)), &first).await;
    let caller = dialing(zmesh_testkit::node("shop-9").keys(keys(3)), &first).await;
    reaches(&caller, &unlisted).await;
    reaches(&unlisted, &caller).await;
}

#[tokio::test]
async fn relayed_message_has_the_rights_of_its_key_whatever_the_name() {
    let keys = |number: u8| KeyPair::from_secret(&[number; 32]).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let member = listening("n1").keys(keys(1)).allow(AllowList::default()).start().unwrap();
    let settings = ReplicaSettings::new(dir.path(), vec![member.id().clone()]);
    let host = Host::start(&member, &settings, 1).unwrap();
    host.store().ready(DEADLINE).await.unwrap();
    let identities = (2..).zip(["shop", "mailer", "guest"]).map(|(key, name)| {
        let mut account = Account::new(Role::Client);
        account.keys.insert(keys(key).public());
        Change::AddIdentity(name.parse().unwrap(), account)
    });
    let rules =
        ["shop call who", "shop publish orders", "mailer serve who", "mailer subscribe orders"];
    let rules = rules.map(|rule| Change::Grant(rule.parse().unwrap()));
    let changes = identities.chain(rules).chain([Change::Enforce(true)]);
    member.access().with_timeout(DEADLINE).change(changes).await.unwrap();
    let enforces = async |node: &Node| {
        until("the policy", async || node.access().policy().is_enforced().then_some(())).await;
    };
    enforces(&member).await;
    let mut nodes = Vec::new();
    for (key, name) in (2..).zip(["shop-7", "mailer-7", "shop-8"]) {
        nodes.push(dialing(zmesh_testkit::node(name).keys(keys(key)), &member).await);
        enforces(nodes.last().unwrap()).await;
    }
    let [shop, mailer, guest] = &nodes[..] else { unreachable!() };
    mailer.serve("who", who).unwrap();
    let mut orders = mailer.subscribe("orders").await.unwrap();
    reaches(shop, mailer).await;
    reaches(guest, mailer).await;

    let answer: String = shop.request("mailer-7", "who", &()).await.unwrap();
    assert_eq!(answer, "shop-7 as shop");
    let denied = guest.request::<_, String>("mailer-7", "who", &()).await.unwrap_err();
    assert_eq!(denied.code(), ErrorCode::Refused, "{denied}");
    until("the subscription", async || shop.subscribers().pop()).await;
    assert_eq!(shop.publish("orders", &1).await.unwrap(), 1);
    assert_eq!(timeout(DEADLINE, orders.next()).await.unwrap().unwrap().unwrap().from, *shop.id());
}
