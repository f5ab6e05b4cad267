//! Programs that join a cluster with a token.
#![cfg(feature = "testing")]

use std::time::Duration;

use zmesh::access::{Change, JoinToken};
use zmesh::host::Host;
use zmesh::join::{self, Terms, Token};
use zmesh::keys::{AllowList, KeyPair, Role};
use zmesh::kv::Kv;
use zmesh::replica::ReplicaSettings;
use zmesh::transport::Kind;
use zmesh::{HandlerError, Node, Peer};
use zmesh_node::internals::*;
use zmesh_node::join::{Applicant, ApplyError};
use zmesh_testkit::waiting::{DEADLINE, until};
use zmesh_transport::internals::*;

/// The only member of a cluster with keys.
struct Member {
    node: Node,
    _host: Host,
    _dir: tempfile::TempDir,
}

impl Member {
    async fn start(transport: Kind, allowed: AllowList) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let builder = Node::builder("a").cluster("shop").transport_kind(transport);
        let builder = builder.bind("tcp://127.0.0.1:0").keys(KeyPair::generate().unwrap());
        let node = builder.allow(allowed).start().unwrap();
        let settings = ReplicaSettings::new(dir.path(), vec![node.id().clone()]);
        let host = Host::start(&node, &settings, 0).unwrap();
        host.store().ready(DEADLINE).await.unwrap();
        Self { node, _host: host, _dir: dir }
    }

    async fn token(&self, name: &str, change: impl FnOnce(&mut Terms)) -> (Token, JoinToken) {
        let mut terms = Terms::new(Role::Client, None);
        terms.name = Some(name.parse().unwrap());
        change(&mut terms);
        let issue = async || join::issue(&self.node, &terms, DEADLINE).await.ok();
        let (token, record) = until("the token is issued", issue).await;
        let is_open = async || self.node.allow_list().is_applicant(&record.key).then_some(());
        until("the member knows the token", is_open).await;
        (token, record)
    }

    async fn change(&self, change: Change) {
        self.node.access().with_timeout(DEADLINE).change([change]).await.unwrap();
    }
}

async fn assert_can_write(node: &Node) {
    let kv = Kv::new(node).with_timeout(DEADLINE);
    until("a write is acknowledged", async || kv.set("colour", "green").await.ok()).await;
}

async fn apply(token: &Token, keys: &KeyPair) -> Result<(), ApplyError> {
    let applicant = Applicant { token, keys, peer: None, is_temporary: false };
    applicant.apply(&[], DEADLINE).await.map(drop)
}

#[tokio::test]
async fn token_in_the_environment_is_all_that_a_program_needs() {
    let libzmq = cfg!(feature = "libzmq").then_some(Kind::Libzmq);
    for transport in [Kind::Native].into_iter().chain(libzmq) {
        let member = Member::start(transport, AllowList::default()).await;
        let (token, _) = member.token("orders", |_| {}).await;
        let lookup = |name: &str| (name == "ZMESH_JOIN_TOKEN").then(|| token.reveal().into());
        let builder = zmesh::env::builder_from("orders", lookup).unwrap();
        let node = builder.transport_kind(transport).start().unwrap();
        assert_can_write(&node).await;
        let owner = member.node.access().policy().identify_key(&node.keys().unwrap().public());
        assert_eq!(owner.unwrap().name().as_str(), "orders", "it has a key of its own");
    }
}

#[test]
fn invalid_token_is_not_quoted() {
    for variable in ["ZMESH_JOIN_TOKEN", "ZMESH_JOIN_TOKEN_FILE"] {
        let lookup = |name: &str| (name == variable).then(|| "zmj_topsecret".into());
        let error = zmesh::env::builder_from("orders", lookup).unwrap_err();
        assert_eq!(error.name, variable);
        assert!(!error.to_string().contains("topsecret"), "{error}");
    }
}

#[tokio::test]
async fn admitted_key_outlives_its_retired_token_but_not_its_identity() {
    let member = Member::start(Kind::Native, AllowList::default()).await;
    let (token, record) = member.token("orders", |_| {}).await;
    let keys = KeyPair::generate().unwrap();
    apply(&token, &keys).await.unwrap();
    member.change(Change::RetireJoinToken(record.key)).await;

    let newcomer = Node::builder("new").join_token(token.clone()).start().unwrap();
    let restarted = Node::builder("old").join_token(token).keys(keys).start().unwrap();
    assert_can_write(&restarted).await;
    let says_why = async || newcomer.unlinked().pop().filter(|it| it.cause.contains("revoked"));
    until("the newcomer reports the refusal", says_why).await;

    member.change(Change::RevokeIdentity("orders".parse().unwrap())).await;
    until("it is disconnected", async || member.node.peers().is_empty().then_some(())).await;
}

#[tokio::test]
async fn single_use_token_admits_one_of_several_concurrent_keys() {
    let member = Member::start(Kind::Native, AllowList::default()).await;
    let (token, _) = member.token("orders", |terms| terms.single_use = true).await;
    let keys = [(); 4].map(|()| KeyPair::generate().unwrap());
    let all = || futures_util::future::join_all(keys.iter().map(|keys| apply(&token, keys)));
    let first = all().await;
    assert_eq!(first.iter().flatten().count(), 1, "{first:?}");
    assert_eq!(all().await, first, "a retry has the same result");
}

#[tokio::test]
async fn token_does_not_grant_a_name_from_the_allow_list_file() {
    let listed = format!("billing client {}", KeyPair::generate().unwrap().public());
    let member = Member::start(Kind::Native, listed.parse().unwrap()).await;
    let (token, record) = member.token("billing", |_| {}).await;
    let refused = apply(&token, &KeyPair::generate().unwrap()).await.unwrap_err();
    assert!(refused.to_string().contains("the name billing is taken"), "{refused}");
    assert_eq!(member.node.allow_list().role(&record.guest.unwrap()), Role::Revoked);
}

#[tokio::test]
async fn clients_reach_a_service_that_is_not_discoverable_through_a_member() {
    let member = Member::start(Kind::Native, AllowList::default()).await;
    let (of_service, _) = member.token("mailer", |_| {}).await;
    let (of_client, _) = member.token("shop", |_| {}).await;
    let mailer = Node::builder("mailer-1").bind("tcp://127.0.0.1:0").join_token(of_service);
    let mailer = mailer.start().unwrap();
    assert_can_write(&mailer).await;
    let mut orders = mailer.subscribe("orders").await.unwrap();
    let shop = Node::builder("shop-1").join_token(of_client).start().unwrap();
    until("the subscription", async || shop.subscribers().pop()).await;
    assert_eq!((shop.publish("orders", &1).await.unwrap(), shop.peer("mailer-1")), (1, None));
    assert_eq!(orders.next().await.unwrap().unwrap().from, *shop.id());
}

#[tokio::test]
async fn clients_reach_a_discoverable_service() {
    let member = Member::start(Kind::Native, AllowList::default()).await;
    let (of_service, _) = member.token("adder", |terms| terms.discoverable = true).await;
    let (of_client, _) = member.token("asker", |_| {}).await;
    let service = Node::builder("adder-1").bind("tcp://127.0.0.1:0").join_token(of_service);
    let service = service.start().unwrap();
    let whoami = async |from: Peer, (): ()| {
        Ok::<_, HandlerError>(from.identity().map(|identity| identity.name().to_string()))
    };
    service.serve("whoami", whoami).unwrap();
    assert_can_write(&service).await;
    let client = Node::builder("asker-1").join_token(of_client);
    let client = client.request_timeout(Duration::from_secs(1)).start().unwrap();
    let call = async || client.call("whoami", &()).await.ok();
    let seen: Option<String> = until("the service answers", call).await;
    assert_eq!(seen.as_deref(), Some("asker"));
}

/// No member sends them the policy that revokes them, and one of them may be a thief's.
#[tokio::test]
async fn services_that_are_revoked_together_lose_their_links_to_each_other() {
    let libzmq = cfg!(feature = "libzmq").then_some(Kind::Libzmq);
    for transport in [Kind::Native].into_iter().chain(libzmq) {
        let member = Member::start(transport, AllowList::default()).await;
        let (token, _) = member.token("billing", |terms| terms.discoverable = true).await;
        let services = ["billing-1", "billing-2"].map(|name| {
            let builder = Node::builder(name).transport_kind(transport).listen(true);
            builder.join_token(token.clone()).start().unwrap()
        });
        let have_peers = async |count| {
            let all = async || services.iter().all(|it| it.peers().len() == count).then_some(());
            until(&format!("{count} peers each"), all).await;
        };
        have_peers(2).await;
        member.change(Change::RevokeIdentity("billing".parse().unwrap())).await;
        have_peers(0).await;
    }
}

/// A member that restarts without a quorum may lack the keys of recent programs.
#[tokio::test]
async fn services_keep_their_link_while_a_member_does_not_know_their_keys() {
    let member = Member::start(Kind::Native, AllowList::default()).await;
    let (token, _) = member.token("billing", |terms| terms.discoverable = true).await;
    let [first, second] = ["billing-1", "billing-2"]
        .map(|name| Node::builder(name).listen(true).join_token(token.clone()).start().unwrap());
    until("the link", async || first.peer("billing-2").zip(second.peer("billing-1"))).await;
    member.node.stop().await;
    let restarted = Node::builder("a").cluster("shop").bind(member.node.address().unwrap());
    let keys = member.node.keys().unwrap().clone();
    let _restarted = restarted.keys(keys).allow(AllowList::default()).start().unwrap();
    for service in [&first, &second] {
        let is_refused = |it: &zmesh::Unlinked| it.cause.contains("does not allow our key");
        until("the refusal", async || service.unlinked().into_iter().find(is_refused)).await;
    }
    second.serve("work", async |_: Peer, (): ()| Ok::<_, HandlerError>(7)).unwrap();
    assert_eq!(first.request::<_, u32>("billing-2", "work", &()).await, Ok(7));
}

#[tokio::test]
async fn start_of_a_program_reaches_only_the_nodes_that_may_meet_it() {
    let member = Member::start(Kind::Native, AllowList::default()).await;
    let (token, _) = member.token("orders", |_| {}).await;
    let start = |name: &str| Node::builder(name).join_token(token.clone());
    let listener = start("listener").bind("tcp://127.0.0.1:0").start().unwrap();
    assert_can_write(&listener).await;
    let dialer = start("dialer").start().unwrap();
    let knows = |node: &Node, other: &Node| {
        node.access().policy().identify_key(&other.keys().unwrap().public())
    };
    until("the dialer has the policy", async || knows(&dialer, &dialer)).await;
    let revision = member.node.access().policy().revision();
    let copy = dialer.access().policy();

    let newcomer = start("newcomer").start().unwrap();
    until("the listener knows the newcomer", async || knows(&listener, &newcomer)).await;
    assert_can_write(&dialer).await;
    assert!(std::sync::Arc::ptr_eq(&copy, &dialer.access().policy()));
    assert_eq!(listener.access().policy().revision(), revision);
    assert_eq!(listener.access().policy().definition(), member.node.access().policy().definition());
}

#[tokio::test]
async fn later_token_makes_its_identity_discoverable() {
    let member = Member::start(Kind::Native, AllowList::default()).await;
    let keys = KeyPair::generate().unwrap();
    apply(&member.token("api", |_| {}).await.0, &keys).await.unwrap();
    member.token("api", |terms| terms.discoverable = true).await;
    assert!(member.node.access().policy().is_discoverable(&keys.public()));
}

#[tokio::test]
#[ignore = "full tier: waits for keys to expire"]
async fn keys_of_stopped_programs_expire_and_a_connected_one_stays() {
    let member = Member::start(Kind::Native, AllowList::default()).await;
    let (token, _) = member.token("orders", |_| {}).await;
    let service = Node::builder("service").join_token(token.clone()).start().unwrap();
    assert_can_write(&service).await;
    let before = member.node.access().read().await.unwrap();
    for _ in 0..300 {
        let keys = KeyPair::generate().unwrap();
        let applicant = Applicant { token: &token, keys: &keys, peer: None, is_temporary: true };
        applicant.apply(&[], DEADLINE).await.unwrap();
    }
    let mut policies = member.node.access().changes();
    let shrunk = policies.wait_for(|policy| {
        assert!(policy.identify_key(&service.keys().unwrap().public()).is_some());
        **policy.definition() == before
    });
    tokio::time::timeout(3 * DEADLINE, shrunk).await.unwrap().unwrap();
}
