//! Handler that describes the identities, tokens and rules of the access policy.

use std::time::{SystemTime, UNIX_EPOCH};

use hyper::{Response, StatusCode};
use serde_json::json;
use zmesh_mesh::internals::*;

use crate::access::Verb;
use crate::http::mesh::Mesh;
use crate::http::problem::HttpProblem;
use crate::http::request::Request;
use crate::http::response::{self, Body};
use crate::keys::Role;

/// Describes this node's copy, so it works without a quorum. The rules name the keys and topics of
/// others, so a restricted caller sees none of it.
pub(super) fn describe(mesh: &Mesh, request: &Request) -> Result<Response<Body>, HttpProblem> {
    request.credentials.rights().check_unrestricted(Verb::Manage, "the access policy")?;
    let policy = mesh.node.access().policy();
    let now_ms = mesh.node.wall().unix_ms();
    let definition = policy.definition();
    let seconds_left = |until: Option<SystemTime>| {
        Some(
            until?
                .duration_since(UNIX_EPOCH)
                .unwrap_or_default()
                .as_secs()
                .saturating_sub(now_ms / 1_000),
        )
    };
    let mut identities = Vec::new();
    let mut tokens = Vec::new();
    for token in policy.join_tokens() {
        let identity = token
            .name
            .clone()
            .or_else(|| Some(token.program().0).filter(|_| token.role != Role::Peer));
        tokens.push(json!({
            "kind": "join", "id": token.id(), "identity": identity, "role": token.role,
            "seconds_left": seconds_left(token.until),
        }));
    }
    for (name, account) in &definition.identities {
        let role = policy.identity(name.as_str()).map(|identity| identity.role());
        let sessions = account.temporary_keys.len();
        identities.push(json!({
            "name": name, "role": role, "keys": account.keys.len().saturating_sub(sessions),
            "sessions": sessions, "discoverable": account.discoverable,
            "seconds_left": seconds_left(account.until),
        }));
        for (hash, token) in
            account.tokens.iter().filter(|(hash, _)| policy.identify_hash(hash).is_some())
        {
            tokens.push(json!({
                "kind": "bearer", "id": hash.id(), "identity": name, "role": role,
                "seconds_left": seconds_left(token.until),
            }));
        }
    }
    let rules = definition
        .rules
        .iter()
        .map(|it| json!({ "who": it.who(), "verb": it.verb(), "what": it.what() }));
    let quotas = definition
        .quotas
        .iter()
        .map(|it| json!({ "scope": it.scope.to_string(), "bytes": it.bytes, "rate": it.rate }));
    let described = json!({
        "revision": definition.revision, "enforced": definition.enforced, "identities": identities,
        "tokens": tokens, "rules": Vec::from_iter(rules), "quotas": Vec::from_iter(quotas),
    });
    Ok(response::json(StatusCode::OK, &described))
}
