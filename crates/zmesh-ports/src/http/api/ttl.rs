//! Handlers for the TTL of an existing key of any type.

use std::time::Duration;

use bytes::Bytes;
use hyper::{Method, Response, StatusCode};
use serde_json::json;
use zmesh_base::erased;

use super::conditional::{Guarded, in_one_cluster, tagged};
use super::keys::not_found;
use crate::http::conditions::Preconditions;
use crate::http::entries::with_attributes;
use crate::http::mesh::Mesh;
use crate::http::problem::HttpProblem;
use crate::http::request::{Request, decode_bytes};
use crate::http::response::{self, Body};
use crate::kv::{Error, Kv, StepResult, Txn};

/// Returns, sets or removes a key's TTL.
#[erased]
pub(super) async fn one(
    mesh: &Mesh,
    request: &Request,
    key: &str,
) -> Result<Response<Body>, HttpProblem> {
    let key = &decode_bytes(key);
    if request.is_read() {
        return in_one_cluster(&mesh.kv, |kv| describe(kv, request, key)).await;
    }
    let ttl = request.query()?.duration("ttl")?;
    if ttl.is_none() && request.method != Method::DELETE {
        return Err(HttpProblem::invalid("a TTL is required, such as ?ttl=30s")
            .next("add ?ttl=, or use DELETE to remove the TTL"));
    }
    in_one_cluster(&mesh.kv, |kv| change(kv, request, key, ttl)).await
}

async fn describe(kv: Kv, request: &Request, key: &Bytes) -> Result<Response<Body>, HttpProblem> {
    let preconditions = Preconditions::of(request, kv.client().cluster())?;
    let (found, attributes) = kv.get(key.clone()).with_attributes().await?.ok_or_else(not_found)?;
    // The TTL changes without the revision, so the response is never "not modified".
    preconditions.is_unmodified(found.revision)?;
    let response = response::json(StatusCode::OK, &with_attributes(&found, &attributes));
    Ok(tagged(response, &kv, found.revision))
}

async fn change(
    kv: Kv,
    request: &Request,
    key: &Bytes,
    ttl: Option<Duration>,
) -> Result<Response<Body>, HttpProblem> {
    let guarded = Guarded::new(&kv, request, key)?;
    let settled = guarded
        .run(|kv, conditions| async move {
            let txn = conditions.into_iter().fold(kv.txn(), Txn::when);
            let settled = txn.then_expire(key.clone(), ttl).await?;
            match settled.unmet {
                Some(unmet) => Err(Error::Conflict { current: unmet.current }),
                None => Ok(settled),
            }
        })
        .await?;
    let Some(StepResult::Got(Some(found))) = settled.results.first() else {
        return Err(not_found());
    };
    let response = response::json(StatusCode::OK, &json!({ "revision": settled.revision }));
    Ok(tagged(response, &kv, found.revision))
}
