//! Messages from other sites, whose keys the receiver cannot check.

use super::*;

/// `api` and `hub` are one site. The tills dial `gateway`, which has an uplink to `hub`.
struct Sites {
    api: Node,
    _hub: Node,
    gateway: Node,
    till: Node,
    /// It has the key of `mole`, and has chosen the name `till-2`.
    mole: Node,
}

async fn sites() -> Sites {
    let names = ["hub", "api", "gateway", "till-1", "mole"];
    let keys = names.map(|_| KeyPair::generate().unwrap());
    let key = |name: &str| &keys[names.iter().position(|known| *known == name).unwrap()];
    let listen = |name: &str, allowed: &[(&str, &str)], speaker: &str| {
        let line = |(name, role): &(&str, &str)| format!("{name} {role} {}\n", key(name).public());
        let list = allowed.iter().map(line).collect::<String>() + speaker;
        let node = Node::builder(name).bind("tcp://127.0.0.1:0");
        node.keys(key(name).clone()).allow(list.parse().unwrap())
    };
    let hub = listen("hub", &[("api", "peer"), ("gateway", "client")], "gateway speaks-for till-*");
    let hub = hub.start().unwrap();
    let api = listen("api", &[("hub", "peer")], "hub speaks-for *");
    let api = api.connect(hub.address().unwrap()).start().unwrap();
    let allowed = [("hub", "client"), ("till-1", "client"), ("mole", "client")];
    let gateway = listen("gateway", &allowed, "hub speaks-for api");
    let gateway = gateway.uplink(hub.address().unwrap()).start().unwrap();
    let dial = |name: &str, identity: &str| {
        let node = Node::builder(name).keys(key(identity).clone());
        node.connect(gateway.address().unwrap()).start().unwrap()
    };
    let till = dial("till-1", "till-1");
    let mole = dial("till-2", "mole");
    api.serve("who.>", who).unwrap();
    for (from, to) in [(&till, &api), (&mole, &api), (&api, &till), (&api, &mole)] {
        let reaches = || from.reachable().iter().any(|remote| remote.node == *to.id());
        until("the sites are joined", async || reaches().then_some(())).await;
    }
    Sites { api, _hub: hub, gateway, till, mole }
}

#[tokio::test]
async fn node_of_another_site_is_the_client_that_its_hub_may_speak_for() {
    let Sites { api, till, _hub, gateway: _gateway, .. } = sites().await;
    till.serve("who.>", who).unwrap();
    let rules = ["till-* call who.a", "till-* serve who.a", "till-* subscribe news.open"];
    enforce(&api, &[&rules[..], &["till-* publish sales.open"]].concat());
    assert_eq!(ask(&till, "api", "who.a").await.unwrap(), "till-1");
    assert_denied(ask(&till, "api", "who.b").await, "till-1 may not call");
    let posing = till.on_behalf_of("root:admin".parse().unwrap());
    assert_denied(ask(&posing, "api", "who.b").await, "may not call");
    assert!(ask(&api, "till-1", "who.a").await.is_ok());
    assert_denied(ask(&api, "till-1", "who.b").await, "till-1 may not serve");

    let _all = till.subscribe("news.*").timeout(DEADLINE).await.unwrap();
    let _open = till.subscribe("news.open").timeout(DEADLINE).await.unwrap();
    assert_eq!(api.publish("news.secret", &()).await, Ok(0));
    assert_eq!(api.publish("news.open", &()).await, Ok(1));
    let mut sales = api.subscribe("sales.*").timeout(DEADLINE).await.unwrap();
    till.publish("sales.fake", &()).await.unwrap();
    till.publish("sales.open", &()).await.unwrap();
    assert_eq!(bounded(sales.next()).await.unwrap().unwrap().subject(), "sales.open");
}

#[tokio::test]
async fn gateway_does_not_vouch_for_a_name_that_a_client_has_chosen() {
    let Sites { api, _hub, gateway, till, mole } = sites().await;
    mole.serve("who.>", who).unwrap();
    enforce(&api, &["till-* call >", "till-* serve >"]);
    enforce(&gateway, &[]);
    assert_eq!(ask(&till, "api", "who.a").await.unwrap(), "till-1");
    assert_denied(ask(&mole, "api", "who.a").await, "till-2 must use the name of its identity");
    assert_denied(ask(&api, "till-2", "who.a").await, "till-2 must use the name of its identity");
}
