//! `Idempotency-Key`: a write that is sent again is done once, whichever node it is sent to.
//!
//! The replicas know a write by a hash of this key and of who sent it, and tell a repetition from another write
//! by a hash of everything that says what to do.
//!
//! Pure.

use hyper::header::{CONTENT_TYPE, HeaderName, IF_MATCH, IF_NONE_MATCH};
use ring::digest::{Context, SHA256};

use crate::error::Effect;
use crate::gateway::mesh::Mesh;
use crate::gateway::problem::Problem;
use crate::gateway::request::Request;
use crate::kv::Kv;
use crate::replica::session::IdempotencyKey;

const HEADER: HeaderName = HeaderName::from_static("idempotency-key");

/// The key of a write, if its client has given one.
pub(super) fn key(request: &Request) -> Result<Option<IdempotencyKey>, Problem> {
    let mut given = request.headers.get_all(&HEADER).iter();
    let Some(key) = given.next().filter(|_| !request.is_read()) else { return Ok(None) };
    // By its draft, the header is a string in quotes; many clients leave them out.
    let key = key.as_bytes().trim_ascii();
    let key = key.strip_prefix(b"\"").and_then(|key| key.strip_suffix(b"\"")).unwrap_or(key);
    if key.is_empty() || given.next().is_some() {
        return Err(Problem::invalid("Idempotency-Key has to be there once, and not empty")
            .next("draw a key for each write, such as a UUID"));
    }
    let header = |name| request.headers.get(name).map_or(&b""[..], |value| value.as_bytes());
    let (method, uri) = (request.method.as_str().as_bytes(), request.uri.path_and_query());
    let uri = uri.map_or(&b""[..], |uri| uri.as_str().as_bytes());
    let [if_match, if_none_match, kind] = [IF_MATCH, IF_NONE_MATCH, CONTENT_TYPE].map(header);
    let name = hash(&[request.pass.token(), key]);
    let content = hash(&[method, uri, if_match, if_none_match, kind, &request.body]);
    Ok(Some(IdempotencyKey::new(u128::from_le_bytes(name), u64::from_le_bytes(content))))
}

/// The store, for a write with the key of its client.
pub(super) fn store(mesh: &Mesh, request: &Request) -> Result<Kv, Problem> {
    Ok(key(request)?.map_or_else(|| mesh.kv.clone(), |key| mesh.kv.once(key)))
}

/// For messages and deliveries, which nobody remembers.
pub(super) fn refuse(request: &Request) -> Result<(), Problem> {
    match request.headers.contains_key(&HEADER) {
        // Whoever sends it relies on it.
        true => Err(Problem::invalid("Idempotency-Key is only kept for keys, leases and appends")
            .next("leave it out, and have whoever gets it recognize what comes twice")),
        false => Ok(()),
    }
}

/// What a client can do that does not know whether its write was done.
pub(super) fn advise(request: &Request, problem: Problem) -> Problem {
    let is_named = request.headers.contains_key(&HEADER) && !problem.code.is_applied();
    match problem.effect {
        Effect::Unknown if is_named => {
            problem.next("send it again with the same Idempotency-Key: it is done once")
        }
        Effect::None | Effect::Unknown => problem,
    }
}

/// The first bytes of the SHA-256 of several texts; where one ends makes a difference.
fn hash<const BYTES: usize>(parts: &[&[u8]]) -> [u8; BYTES] {
    let mut hash = Context::new(&SHA256);
    for part in parts {
        hash.update(&(part.len() as u64).to_le_bytes());
        hash.update(part);
    }
    *hash.finish().as_ref().first_chunk().expect("SHA-256 has 32 bytes")
}
