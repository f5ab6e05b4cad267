//! The access policy in the mesh. Each test gives the policy only to the node that must check, so
//! the others behave like clients that ignore it.

use std::fmt::Debug;
use std::time::UNIX_EPOCH;

use zmesh::access::{Account, Definition, Identity, Policy, Quota, Scope};
use zmesh::keys::Role;
use zmesh_mesh::internals::*;
use zmesh_testkit::waiting::until;

use super::*;

mod calls;
mod publications;
mod sites;

/// The peer `hub`, whose allow-list has the clients `app` and `mole`, and the administrator `root`.
struct Mesh {
    hub: Node,
    keys: Vec<(&'static str, KeyPair)>,
}

impl Mesh {
    fn start() -> Self {
        let roles = [("app", "client"), ("mole", "client"), ("root", "admin")];
        let keys = Vec::from(roles.map(|(name, _)| (name, KeyPair::generate().unwrap())));
        let lines = roles.iter().zip(&keys);
        let lines = lines.map(|((name, role), (_, key))| format!("{name} {role} {}", key.public()));
        let list = lines.collect::<Vec<_>>().join("\n").parse().unwrap();
        let hub = Node::builder("hub").bind("tcp://127.0.0.1:0");
        let hub = hub.keys(KeyPair::generate().unwrap()).allow(list).start().unwrap();
        hub.serve("who.>", who).unwrap();
        Self { hub, keys }
    }

    /// Links a node with the key of `identity` and the label `role=worker`.
    async fn join(&self, identity: &str, name: &str) -> Node {
        let (_, keys) = self.keys.iter().find(|(known, _)| *known == identity).unwrap();
        let node = Node::builder(name).keys(keys.clone()).label("role", "worker");
        let node = node.connect(self.hub.address().unwrap()).start().unwrap();
        node.wait_for_peers(&Filter::any(), 1, DEADLINE).await.unwrap();
        node
    }
}

fn definition(rules: &[&str]) -> Definition {
    let mut definition = Definition::default();
    definition.revision = 1;
    definition.enforced = true;
    definition.rules = rules.iter().map(|rule| rule.parse().unwrap()).collect();
    definition
}

fn install(node: &Node, definition: Definition) {
    node.set_policy(Arc::new(Policy::new(definition, UNIX_EPOCH)));
}

fn enforce(node: &Node, rules: &[&str]) {
    install(node, definition(rules));
}

/// Enforces `rules`, and allows `app` three operations per second.
fn enforce_rate(node: &Node, rules: &[&str]) {
    let mut definition = definition(rules);
    let scope = Scope::Identity("app".parse().unwrap());
    definition.quotas.push(Quota::new(scope, None, 3_u32.try_into().ok()));
    install(node, definition);
}

fn client(name: &str) -> Identity {
    Identity::new(name.parse().unwrap(), Role::Client)
}

/// Replies with the sender's identity, and checks that no reserved header reaches a handler.
async fn who(from: Peer, (): ()) -> Result<String, HandlerError> {
    assert_eq!(from.headers().get("zmesh-on-behalf-of"), None);
    Ok(from.identity().map(|identity| identity.name().to_string()).unwrap_or_default())
}

async fn ask(node: &Node, to: &str, subject: &str) -> Result<String, RequestError> {
    node.request(to, subject, &()).await
}

#[track_caller]
fn assert_denied<T: Debug>(result: Result<T, RequestError>, text: &str) {
    let error = result.unwrap_err();
    let found = (error.code(), error.effect(), error.is_retryable());
    assert_eq!(found, (ErrorCode::Refused, Effect::None, false), "{error}");
    assert!(error.to_string().contains(text), "{error}");
}
