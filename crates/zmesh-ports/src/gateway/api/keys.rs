//! Handlers for the key-value store: single keys, listings and transactions.

use std::time::Duration;

use bytes::Bytes;
use hyper::header::{ETAG, HeaderValue, IF_MATCH, IF_NONE_MATCH};
use hyper::{Method, Response, StatusCode};
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use serde_json::{Value, json};

use super::idempotency;
use super::watches::watch;
use crate::error::{Effect, ErrorCode};
use crate::gateway::entries::entry;
use crate::gateway::mesh::Mesh;
use crate::gateway::problem::Problem;
use crate::gateway::request::{Form, Request, decode_bytes};
use crate::gateway::response::{self, BYTES, Body};
use crate::gateway::watchers::Keys;
use crate::kv::script;
use crate::kv::{Error, KeyRange, Kv, Revision, Settled, StepResult, Written};
use crate::protocol::json::Coding;

/// The default number of keys per page.
const PAGE_SIZE: u32 = 1_000;

/// The JSON body of a request that sets a key.
#[derive(serde::Deserialize)]
#[serde(deny_unknown_fields)]
struct SetBody {
    value: String,
    #[serde(default)]
    encoding: Coding,
}

/// Lists or watches the keys with a prefix.
pub(super) async fn list(mesh: &Mesh, request: &Request) -> Result<Response<Body>, Problem> {
    if !request.is_read() {
        return Err(Problem::method("GET, HEAD"));
    }
    if request.form() == Form::Events {
        let parameters = request.parameters(&["prefix", "after"])?;
        let keys = Keys::Prefix(parameters.bytes("prefix").unwrap_or_default());
        return watch(mesh, request, keys, parameters.parsed("after")?).await;
    }
    let parameters = request.parameters(&["prefix", "from", "at", "limit", "keys_only"])?;
    let prefix = parameters.bytes("prefix").unwrap_or_default();
    let mut range = KeyRange::prefix(prefix.clone());
    if let Some(from) = parameters.bytes("from") {
        range = range.starting_at(&from, false);
    }
    let limit = parameters.parsed("limit")?.unwrap_or(PAGE_SIZE);
    if limit == 0 {
        return Err(Problem::invalid("\"limit\" must not be 0"));
    }
    let keys_only = parameters.flag("keys_only")?;
    let mut list = mesh.kv.list(range).limit(limit);
    if let Some(at) = parameters.parsed::<Revision>("at")? {
        list = list.at(at);
    }
    if keys_only {
        list = list.keys_only();
    }
    let page = list.await?;
    let next = page.next.as_ref().map(|next| {
        let at = Revision { cluster: mesh.kv.client().cluster(), number: page.revision };
        let (prefix, next) = (quoted(&prefix), quoted(next));
        format!("/v1/keys?prefix={prefix}&from={next}&at={at}&limit={limit}&keys_only={keys_only}")
    });
    let keys: Vec<_> = page.entries.iter().map(|found| entry(found, keys_only)).collect();
    let page = json!({ "revision": page.revision, "keys": keys, "next": next });
    Ok(response::json(StatusCode::OK, &page))
}

/// Gets, watches, sets or deletes one key.
pub(super) async fn one(
    mesh: &Mesh,
    request: &Request,
    key: &str,
) -> Result<Response<Body>, Problem> {
    let key = decode_bytes(key);
    match request.method {
        Method::GET | Method::HEAD if request.form() == Form::Events => {
            let after = request.parameters(&["after"])?.parsed("after")?;
            watch(mesh, request, Keys::One(key), after).await
        }
        Method::GET | Method::HEAD => get(mesh, request, key).await,
        Method::PUT => put(mesh, request, key).await,
        Method::DELETE => delete(mesh, request, key).await,
        _ => Err(Problem::method("GET, HEAD, PUT, DELETE")),
    }
}

async fn get(mesh: &Mesh, request: &Request, key: Bytes) -> Result<Response<Body>, Problem> {
    let at = request.parameters(&["at"])?.parsed::<Revision>("at")?;
    let get = mesh.kv.get(key);
    let found = match at {
        Some(at) => get.at(at).await?,
        None => get.await?,
    };
    let Some(found) = found else {
        let message = "key not found";
        return Err(Problem::new(ErrorCode::NotFound, Effect::None, message));
    };
    let is_current = request.text(IF_NONE_MATCH).map(|tags| {
        tags.split(',').any(|tag| {
            tag.trim() == "*" || revision(tag).is_some_and(|tag| tag.number == found.revision)
        })
    });
    let response = match request.form() {
        _ if is_current == Some(true) => response::empty(StatusCode::NOT_MODIFIED),
        Form::Bytes => response::buffered(StatusCode::OK, BYTES, found.value.clone()),
        Form::Events | Form::Json => response::json(StatusCode::OK, &entry(&found, false)),
    };
    Ok(tagged(response, found.revision))
}

/// The write condition from the `If-Match` or `If-None-Match` header.
enum Condition {
    Absent,
    Exists,
    None,
    Revision(Revision),
}

impl Condition {
    fn of(request: &Request) -> Result<Self, Problem> {
        match (request.text(IF_MATCH), request.text(IF_NONE_MATCH)) {
            (None, None) => Ok(Self::None),
            (Some("*"), None) => Ok(Self::Exists),
            (None, Some("*")) => Ok(Self::Absent),
            (Some(tag), None) => revision(tag).map(Self::Revision).ok_or_else(|| {
                Problem::invalid(format!(
                    "If-Match must be * or one ETag such as \"17\", not {tag}"
                ))
            }),
            (None, Some(_)) => Err(Problem::invalid("If-None-Match can only be * for a write")),
            (Some(_), Some(_)) => Err(Problem::invalid("send only one of If-Match, If-None-Match")),
        }
    }
}

macro_rules! with_condition {
    ($condition:expr, $write:expr) => {
        match $condition {
            Condition::Absent => $write.if_absent(),
            Condition::Exists => $write.if_exists(),
            Condition::None => $write,
            Condition::Revision(revision) => $write.if_revision(revision),
        }
    };
}

async fn put(mesh: &Mesh, request: &Request, key: Bytes) -> Result<Response<Body>, Problem> {
    let parameters = request.parameters(&["ttl", "lease"])?;
    let (ttl, given) = (parameters.duration("ttl")?, parameters.parsed::<Revision>("lease")?);
    let store = given.map_or_else(|| mesh.kv.clone(), |lease| mesh.kv.of_revision(lease));
    let condition = Condition::of(request)?;
    let value = if request.is_json() {
        let SetBody { value, encoding } = request.json()?;
        encoding.decode(&value).map_err(Problem::invalid)?.into()
    } else {
        request.body.clone()
    };
    let named = idempotency::key(request)?;
    let kv = |step| named.map_or_else(|| store.clone(), |key| store.once(key.step(step)));
    let set = with_condition!(condition, kv(0).set(key, value));
    let ttl = match (ttl, given) {
        (None, None) => return written(set.await),
        (None, Some(lease)) => return written(set.lease(lease.number).await),
        (Some(ttl), None) => ttl,
        (Some(_), Some(_)) => return Err(Problem::invalid("specify a ttl or a lease, not both")),
    };
    let lease = lease(&kv(1), ttl).await?;
    let result = set.lease(lease).await;
    if result.as_ref().is_err_and(|error| error.effect() == Effect::None) {
        // Revoke the unused lease now rather than let it expire, because the number of leases is
        // limited.
        let _later = mesh.kv.revoke(lease).await;
    }
    written(result)
}

/// Grants the lease that implements a key's TTL. A failure is reported as having no effect: even if
/// the lease was granted, the key was not written.
async fn lease(kv: &Kv, ttl: Duration) -> Result<u64, Problem> {
    match kv.grant(ttl).await {
        Ok(lease) => Ok(lease.id),
        Err(error) => Err(Problem::from(error).of_read()),
    }
}

async fn delete(mesh: &Mesh, request: &Request, key: Bytes) -> Result<Response<Body>, Problem> {
    request.parameters(&[])?;
    let kv = idempotency::store(mesh, request)?;
    written(with_condition!(Condition::of(request)?, kv.clear(key)).await)
}

fn written(result: Result<Written, Error>) -> Result<Response<Body>, Problem> {
    match result {
        Ok(Written { revision, .. }) => {
            Ok(tagged(response::json(StatusCode::OK, &json!({ "revision": revision })), revision))
        }
        Err(error @ Error::Conflict { .. }) => {
            Err(Problem::from(error).status(StatusCode::PRECONDITION_FAILED))
        }
        Err(error) => Err(error.into()),
    }
}

/// Runs a transaction.
pub(super) async fn transaction(mesh: &Mesh, request: &Request) -> Result<Response<Body>, Problem> {
    if request.method != Method::POST {
        return Err(Problem::method("POST"));
    }
    request.parameters(&[])?;
    let script = script::Script::parse(&request.body)
        .map_err(|error| Problem::invalid(format!("invalid transaction: {error}")))?;
    let has_else = script.has_else();
    let kv = idempotency::store(mesh, request)?;
    let settled = script.txn(&kv).await?;
    if let (Some(unmet), false) = (settled.unmet, has_else) {
        let message = format!(
            "condition {} does not hold: the key is at revision {} (0 means absent)",
            u32::from(unmet.condition) + 1,
            unmet.current
        );
        return Err(Problem::new(ErrorCode::CasFailed, Effect::None, message));
    }
    Ok(response::json(StatusCode::OK, &script.condense(report(&settled))))
}

fn report(settled: &Settled) -> Value {
    let results = settled.results.iter().map(|result| match result {
        StepResult::Added(number) => json!({ "number": number }),
        StepResult::Cleared { was_there, .. } => json!({ "cleared": u8::from(*was_there) }),
        StepResult::ClearedRange { cleared, has_more } => {
            json!({ "cleared": cleared, "more": has_more })
        }
        StepResult::Got(found) => {
            json!({ "entry": found.as_ref().map(|found| entry(found, false)) })
        }
        StepResult::Listed(page) => {
            let entries = page.entries.iter().map(|found| entry(found, false));
            json!({ "entries": entries.collect::<Vec<_>>() })
        }
        StepResult::Set { .. } => json!({ "set": true }),
    });
    let results: Vec<_> = results.collect();
    json!({
        "succeeded": settled.unmet.is_none(), "revision": settled.revision, "results": results,
    })
}

fn quoted(bytes: &[u8]) -> String {
    percent_encode(bytes, NON_ALPHANUMERIC).to_string()
}

/// Parses the revision in an ETag. The quotes are optional.
fn revision(tag: &str) -> Option<Revision> {
    tag.trim().trim_start_matches("W/").trim_matches('"').parse().ok()
}

fn tagged(mut response: Response<Body>, revision: u64) -> Response<Body> {
    let tag = HeaderValue::from_str(&format!("\"{revision}\"")).expect("digits in quotes");
    response.headers_mut().insert(ETAG, tag);
    response
}
