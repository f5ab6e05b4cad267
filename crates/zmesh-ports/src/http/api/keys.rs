//! Handlers for the key-value store: single keys, listings and transactions.

use bytes::Bytes;
use hyper::header::{HeaderName, HeaderValue};
use hyper::{Method, Response, StatusCode};
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use serde_json::json;
use zmesh_base::erased;
use zmesh_client::internals::*;
use zmesh_commands::internals::*;

use super::conditional::{Guarded, in_one_cluster, tagged};
use super::watches::watch;
use super::{idempotency, leases};
use crate::error::{Effect, ErrorCode};
use crate::http::conditions::Preconditions;
use crate::http::entries::{entry, milliseconds, with_attributes};
use crate::http::input;
use crate::http::list::{ListBody, PageLimits};
use crate::http::mesh::Mesh;
use crate::http::output::Writer;
use crate::http::problem::HttpProblem;
use crate::http::request::{Form, Request, decode_bytes};
use crate::http::response::{self, BYTES, Body};
use crate::http::watchers::WatchedKeys;
use crate::kv::script::{Outcome, Script};
use crate::kv::{
    Clear, Entry, Error, Failure, KeyRange, Kind, Kv, Revision, Set, StepResult, Written,
};

/// The response headers with a key's type and its remaining TTL.
const TYPE: HeaderName = HeaderName::from_static("zmesh-type");
const TTL: HeaderName = HeaderName::from_static("zmesh-ttl-ms");

/// Lists or watches the keys with a prefix.
#[erased]
pub(super) async fn list(mesh: &Mesh, request: &Request) -> Result<Response<Body>, HttpProblem> {
    if request.form() == Form::Events {
        let parameters = request.query()?;
        let keys = WatchedKeys::Prefix(parameters.bytes("prefix").unwrap_or_default());
        return watch(mesh, request, keys, parameters.parsed("after")?).await;
    }
    let parameters = request.query()?;
    let prefix = parameters.bytes("prefix").unwrap_or_default();
    let mut range = KeyRange::prefix(prefix.clone());
    if let Some(from) = parameters.bytes("from") {
        range = range.starting_at(&from, false);
    }
    let limits = PageLimits::of(&parameters)?;
    let keys_only = parameters.flag("keys_only")?;
    let mut list = mesh.kv.list(range);
    if let Some(at) = parameters.parsed::<Revision>("at")? {
        list = list.at(at);
    }
    if keys_only {
        list = list.keys_only();
    }
    let mut pages = list.pages().up_to(limits.items.map_or(u64::MAX, |limit| limit as u64));
    let mut body = ListBody::new(&mesh.replies)?;
    let mut revision = 0;
    let mut next = None;
    while let Some((page, attributes)) =
        pages.next_with_attributes().await.map_err(|it| body.problem(it))?
    {
        body.extend(page.entries.iter().zip(&attributes), |writer, (found, attributes)| {
            let fields = with_attributes(found, attributes);
            if keys_only { writer.json(&fields) } else { writer.valued(fields, &found.value) }
        })?;
        revision = page.revision;
        next = page.next;
    }
    let next = next.map(|next| {
        let at = Revision { cluster: mesh.kv.client().cluster(), number: revision };
        let prefix = quoted(&prefix);
        let next = quoted(&next);
        let limit = limits.query();
        let query = format!("prefix={prefix}&from={next}&at={at}{limit}&keys_only={keys_only}");
        request.link(&format!("/v1/keys?{query}"))
    });
    body.respond("keys", &json!({ "revision": revision, "next": next }))
}

/// Gets, watches, sets or deletes one key.
#[erased]
pub(super) async fn one(
    mesh: &Mesh,
    request: &Request,
    key: &str,
) -> Result<Response<Body>, HttpProblem> {
    let key = &decode_bytes(key);
    match request.method {
        Method::GET | Method::HEAD if request.form() == Form::Events => {
            let after = request.query()?.parsed("after")?;
            watch(mesh, request, WatchedKeys::One(key.clone()), after).await
        }
        Method::GET | Method::HEAD => {
            in_one_cluster(&mesh.kv, |kv| get(mesh, kv, request, key)).await
        }
        Method::PUT => in_one_cluster(&mesh.kv, |kv| put(kv, request, key)).await,
        Method::DELETE => in_one_cluster(&mesh.kv, |kv| delete(kv, request, key)).await,
        _ => Err(HttpProblem::method("GET, HEAD, PUT, DELETE")),
    }
}

/// The error for an absent key.
pub(super) fn not_found() -> HttpProblem {
    HttpProblem::new(ErrorCode::NotFound, Effect::None, "key not found")
}

async fn get(
    mesh: &Mesh,
    kv: Kv,
    request: &Request,
    key: &Bytes,
) -> Result<Response<Body>, HttpProblem> {
    let at = request.query()?.parsed::<Revision>("at")?;
    let preconditions = Preconditions::of(request, kv.client().cluster())?;
    let get = at.into_iter().fold(kv.get(key.clone()), |get, at| get.at(at));
    let (found, attributes) = get.with_attributes().await?.ok_or_else(not_found)?;
    if attributes.kind != Kind::String {
        return Err(Error::from(Failure::WrongType { kind: attributes.kind }).into());
    }
    let is_unmodified = preconditions.is_unmodified(found.revision)?;
    let mut response = match request.form() {
        _ if is_unmodified => response::empty(StatusCode::NOT_MODIFIED),
        Form::Bytes => response::buffered(StatusCode::OK, BYTES, found.value.clone()),
        Form::Events | Form::Json => response::written(&mesh.replies, |writer| {
            writer.valued(with_attributes(&found, &attributes), &found.value);
        })?,
    };
    response.headers_mut().insert(TYPE, HeaderValue::from_static(attributes.kind.name()));
    if let Some(ttl) = attributes.ttl {
        response.headers_mut().insert(TTL, milliseconds(ttl).into());
    }
    Ok(tagged(response, &kv, found.revision))
}

#[erased]
async fn put(kv: Kv, request: &Request, key: &Bytes) -> Result<Response<Body>, HttpProblem> {
    let parameters = request.query()?;
    let ttl = parameters.duration("ttl")?;
    let lease = leases::parameter(&parameters)?;
    if ttl.is_some() && lease.is_some() {
        return Err(HttpProblem::invalid("specify a ttl or a lease, not both"));
    }
    let value = input::value(request)?;
    let kv = lease.into_iter().fold(kv, |kv, lease| kv.of_revision(lease));
    let guarded = Guarded::new(&kv, request, key)?;
    let set = guarded.run(|kv, conditions| {
        let mut set = conditions.into_iter().fold(kv.set(key.clone(), value.clone()), Set::when);
        if let Some(ttl) = ttl {
            set = set.ttl(ttl);
        }
        if let Some(lease) = lease {
            set = set.lease(lease.number);
        }
        set.into_future()
    });
    Ok(written(&kv, &set.await?))
}

async fn delete(kv: Kv, request: &Request, key: &Bytes) -> Result<Response<Body>, HttpProblem> {
    let guarded = Guarded::new(&kv, request, key)?;
    let clear = guarded.run(|kv, conditions| {
        conditions.into_iter().fold(kv.clear(key.clone()), Clear::when).into_future()
    });
    Ok(written(&kv, &clear.await?))
}

fn written(kv: &Kv, Written { revision, .. }: &Written) -> Response<Body> {
    tagged(response::json(StatusCode::OK, &json!({ "revision": revision })), kv, *revision)
}

/// Runs a transaction.
#[erased]
pub(super) async fn transaction(
    mesh: &Mesh,
    request: &Request,
) -> Result<Response<Body>, HttpProblem> {
    let script = input::script(request)?;
    let has_else = script.has_else();
    let kv = idempotency::store(mesh, request)?;
    let outcome = script.run(&kv, &mesh.log).await?;
    if let (Some(unmet), false) = (outcome.settled.unmet, has_else) {
        let message = format!(
            "condition {} does not hold: the key is at revision {} (0 means absent)",
            u32::from(unmet.condition) + 1,
            unmet.current
        );
        return Err(HttpProblem::new(ErrorCode::CasFailed, Effect::None, message));
    }
    Ok(response::written(&mesh.replies, |writer| report(writer, &script, &outcome))?)
}

fn report(writer: &mut Writer<'_>, script: &Script, outcome: &Outcome) {
    let settled = &outcome.settled;
    // The script selects the steps to report. It needs to know only whether they found an entry.
    let outline = settled.results.iter().enumerate().map(|(step, result)| {
        json!({ "step": step, "entry": matches!(result, StepResult::Got(Some(_))).then_some(true) })
    });
    let report = script.condense(
        outcome,
        json!({
            "succeeded": settled.unmet.is_none(), "revision": settled.revision,
            "results": outline.collect::<Vec<_>>(),
        }),
    );
    writer.object(&report, "results", |writer| {
        writer.list(report["results"].as_array().into_iter().flatten(), |writer, item| {
            let step = item["step"].as_u64().and_then(|step| usize::try_from(step).ok());
            match step.and_then(|step| settled.results.get(step)) {
                Some(result) => step_result(writer, result),
                None => writer.json(item),
            }
        });
    });
}

fn step_result(writer: &mut Writer<'_>, result: &StepResult) {
    let valued = |writer: &mut Writer<'_>, found: &Entry| writer.valued(entry(found), &found.value);
    match result {
        StepResult::Added(number) => writer.json(&json!({ "number": number })),
        StepResult::Cleared { was_there, .. } => {
            writer.json(&json!({ "cleared": u8::from(*was_there) }));
        }
        StepResult::ClearedRange { cleared, has_more } => {
            writer.json(&json!({ "cleared": cleared, "more": has_more }));
        }
        StepResult::Got(None) => writer.json(&json!({ "entry": null })),
        StepResult::Got(Some(found)) => writer.object(&json!({}), "entry", |it| valued(it, found)),
        StepResult::Listed(page) => {
            writer.object(&json!({}), "entries", |it| it.list(&page.entries, valued));
        }
        StepResult::Set { .. } => writer.json(&json!({ "set": true })),
    }
}

/// Percent-encodes a key for a query string.
pub(super) fn quoted(bytes: &[u8]) -> String {
    percent_encode(bytes, NON_ALPHANUMERIC).to_string()
}
