//! Nodes that only dial, and reach each other through those that listen.
#![cfg(feature = "testing")]

use tokio::time::timeout;
use zmesh::access::{Account, Change};
use zmesh::host::Host;
use zmesh::keys::{AllowList, KeyPair, Role};
use zmesh::replica::ReplicaSettings;
use zmesh::route::Filter;
use zmesh::{Builder, ErrorCode, HandlerError, Node, Peer};
use zmesh_testkit::waiting::{DEADLINE, until};

fn listening(name: &str) -> Builder {
    Node::builder(name).bind("tcp://127.0.0.1:0")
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
    let mailer = dialing(Node::builder("mailer"), &relay).await;
    let mut orders = mailer.subscribe("orders.>").await.unwrap();
    let shop = dialing(Node::builder("shop"), &relay).await;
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
    let shop = dialing(Node::builder("shop"), &relay).await;
    let mailer = dialing(Node::builder("mailer"), &relay).await;
    let _orders = mailer.subscribe("orders.>").await.unwrap();
    for publisher in [&relay, &shop] {
        until("the subscription", async || publisher.subscribers().pop()).await;
    }
    mailer.stop().await;
    for publisher in [&relay, &shop] {
        until("its end", async || publisher.subscribers().is_empty().then_some(())).await;
    }
}

#[tokio::test]
async fn calls_go_on_through_another_relay() {
    let first = listening("first").start().unwrap();
    let second = dialing(listening("second"), &first).await;
    let server = dialing(Node::builder("server"), &first).await;
    let caller = dialing(Node::builder("caller"), &first).await;
    server.serve("who", who).unwrap();
    let call = async || caller.call::<_, String>("who", &()).await.ok();
    assert_eq!(until("an answer", call).await, "caller as nobody");
    for node in [&server, &caller] {
        until("both links", async || (node.peers().len() == 2).then_some(())).await;
    }
    let is_first = caller.reachable()[0].via == *first.id();
    if is_first { &first } else { &second }.stop().await;
    until("an answer through the other", call).await;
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
        nodes.push(dialing(Node::builder(name).keys(keys(key)), &member).await);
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
