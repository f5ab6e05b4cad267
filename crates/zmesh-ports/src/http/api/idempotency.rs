//! `Idempotency-Key`: a retried write is applied once, whichever node receives it.
//!
//! Replicas identify a write by a hash of the key and the client's identity, so a retry may come with
//! another token. Gateways of earlier releases hash the token instead, so the write has that name
//! too. A hash of the request's content distinguishes a retry from a different write.
//!
//! Pure.

use hyper::header::{CONTENT_TYPE, HeaderName, IF_MATCH, IF_NONE_MATCH};
use ring::digest::{Context, SHA256};
use zmesh_protocol::replica::submission::with_alias;

use crate::error::Effect;
use crate::http::mesh::Mesh;
use crate::http::problem::HttpProblem;
use crate::http::request::Request;
use crate::kv::Kv;
use crate::replica::session::IdempotencyKey;
use zmesh_protocol::internals::*;

const HEADER: HeaderName = HeaderName::from_static("idempotency-key");

/// Returns the idempotency key of a write, if the client sent one.
pub(super) fn key(request: &Request) -> Result<Option<IdempotencyKey>, HttpProblem> {
    let mut given = request.headers.get_all(&HEADER).iter();
    let Some(key) = given.next().filter(|_| !request.is_read()) else { return Ok(None) };
    // The IETF draft requires a quoted string, but many clients omit the quotes.
    let key = key.as_bytes().trim_ascii();
    let key = key.strip_prefix(b"\"").and_then(|key| key.strip_suffix(b"\"")).unwrap_or(key);
    if key.is_empty() || given.next().is_some() {
        return Err(HttpProblem::invalid("Idempotency-Key must appear once and not be empty")
            .next("generate a key for each write, such as a UUID"));
    }
    let header = |name| request.headers.get(name).map_or(&b""[..], |value| value.as_bytes());
    let method = request.method.as_str().as_bytes();
    let uri = request.uri.path_and_query();
    let uri = uri.map_or(&b""[..], |uri| uri.as_str().as_bytes());
    let [if_match, if_none_match, kind] = [IF_MATCH, IF_NONE_MATCH, CONTENT_TYPE].map(header);
    // The trace context is left out, because a retry is a new span. Without message headers, the
    // hash is the one that released gateways compute.
    let own = request.message_headers()?;
    let parts = [method, uri, if_match, if_none_match, kind, &request.body, own.as_bytes()];
    let content = hash(&parts[..parts.len() - usize::from(own.is_empty())]);
    let token = request.credentials.token();
    let identity = request.credentials.identity().name();
    let name = |parts: &[&[u8]]| u128::from_le_bytes(hash(parts));
    let of_token = IdempotencyKey::new(name(&[token, key]), u64::from_le_bytes(content));
    // The clients without a token are one identity.
    Ok(Some(if token.is_empty() {
        of_token
    } else {
        with_alias(of_token, name(&[b"identity", identity.as_str().as_bytes(), key]))
    }))
}

/// Returns a store handle that applies the request's idempotency key.
pub(super) fn store(mesh: &Mesh, request: &Request) -> Result<Kv, HttpProblem> {
    Ok(key(request)?.map_or_else(|| mesh.kv.clone(), |key| mesh.kv.once(key)))
}

/// Adds retry advice to the error of a write whose outcome is unknown.
pub(super) fn advise(request: &Request, problem: HttpProblem) -> HttpProblem {
    let has_key = request.headers.contains_key(&HEADER) && !problem.code.is_applied();
    match problem.effect {
        Effect::Unknown if has_key => {
            problem.next("retry with the same Idempotency-Key: the write is applied once")
        }
        Effect::None | Effect::Unknown => problem,
    }
}

/// Returns the leading bytes of the SHA-256 of `parts`, each prefixed with its length.
fn hash<const BYTES: usize>(parts: &[&[u8]]) -> [u8; BYTES] {
    let mut hash = Context::new(&SHA256);
    for part in parts {
        hash.update(&(part.len() as u64).to_le_bytes());
        hash.update(part);
    }
    *hash.finish().as_ref().first_chunk().expect("SHA-256 has 32 bytes")
}
