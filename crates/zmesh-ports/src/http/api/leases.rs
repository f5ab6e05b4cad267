//! Handlers for leases and lease-based locks.

use hyper::{Method, Response, StatusCode};
use serde_json::json;
use zmesh_base::erased;
use zmesh_client::internals::*;

use super::idempotency;
use crate::error::{Effect, ErrorCode};
use crate::http::mesh::Mesh;
use crate::http::problem::HttpProblem;
use crate::http::request::{Parameters, Request, decode_text};
use crate::http::response::{self, Body};
use crate::kv::{Error, Fence, Kv, Lease, Revision};

/// Grants a lease.
#[erased]
pub(super) async fn grant(mesh: &Mesh, request: &Request) -> Result<Response<Body>, HttpProblem> {
    let ttl = request.query()?.duration("ttl")?;
    let ttl = ttl.ok_or_else(|| HttpProblem::invalid("a TTL is required, such as ?ttl=30s"))?;
    let kv = idempotency::store(mesh, request)?.pinned().await?;
    Ok(lease_response(StatusCode::CREATED, &kv, kv.grant(ttl).await?))
}

/// Renews or revokes a lease.
#[erased]
pub(super) async fn one(
    mesh: &Mesh,
    request: &Request,
    id: &str,
) -> Result<Response<Body>, HttpProblem> {
    let id = checked(decode_text(id)?.parse().map_err(|_| no_lease())?)?;
    let kv = idempotency::store(mesh, request)?.of_revision(id);
    Ok(if request.method == Method::DELETE {
        revision_response(kv.revoke(id.number).await?.revision)
    } else {
        lease_response(StatusCode::OK, &kv, kv.keep_alive(id.number).await?)
    })
}

/// Acquires or releases a lock, or returns its holder. All three are idempotent and need no
/// `Idempotency-Key`.
#[erased]
pub(super) async fn lock(
    mesh: &Mesh,
    request: &Request,
    name: &str,
) -> Result<Response<Body>, HttpProblem> {
    let name = decode_text(name)?;
    match request.method {
        Method::GET | Method::HEAD => {
            let free =
                || HttpProblem::new(ErrorCode::NotFound, Effect::None, "the lock is not held");
            let holder = mesh.kv.elected(&name).await?.ok_or_else(free)?;
            Ok(holder_response(&Fence { key: holder.key, token: holder.created }))
        }
        Method::PUT => {
            let parameters = request.query()?;
            let lease = parameter(&parameters)?.ok_or_else(no_lease)?;
            let wait = parameters.wait("wait")?.unwrap_or_default();
            match mesh.kv.of_revision(lease).lock_by(&name, lease.number, wait).await {
                Ok(Some(fence)) => Ok(holder_response(&fence)),
                Ok(None) => Err(HttpProblem::new(
                    ErrorCode::CasFailed,
                    Effect::None,
                    "the lock is already held",
                )
                .next("retry with ?wait=30s to wait for the lock")),
                Err(error) => Err(lock_error(error)),
            }
        }
        Method::DELETE => {
            let lease = parameter(&request.query()?)?.ok_or_else(no_lease)?;
            Ok(revision_response(mesh.kv.of_revision(lease).unlock_by(&name, lease.number).await?))
        }
        _ => Err(HttpProblem::method("GET, HEAD, PUT, DELETE")),
    }
}

/// Converts the error of a failed lock request. If the store stopped responding, the request may
/// already be in the wait queue, so its lease may still acquire the lock later.
fn lock_error(error: Error) -> HttpProblem {
    if error.is_retryable() {
        HttpProblem::new(error.code(), Effect::Unknown, error.to_string())
            .next("retry with the same lease, or revoke the lease")
    } else {
        error.into()
    }
}

/// Parses the parameter `lease`.
pub(super) fn parameter(parameters: &Parameters) -> Result<Option<Revision>, HttpProblem> {
    parameters.parsed("lease")?.map(checked).transpose()
}

fn checked(id: Revision) -> Result<Revision, HttpProblem> {
    match id.number {
        0 => Err(HttpProblem::invalid("0 is not a lease id")
            .next("get a lease with POST /v1/leases?ttl=30s; for a key without one, omit ?lease=")),
        _ => Ok(id),
    }
}

fn no_lease() -> HttpProblem {
    HttpProblem::invalid("a lease id is required").next("get one with POST /v1/leases?ttl=30s")
}

fn lease_response(status: StatusCode, kv: &Kv, lease: Lease) -> Response<Body> {
    let id = Revision { cluster: kv.client().cluster(), number: lease.id }.to_string();
    let ttl = lease.ttl.as_millis();
    response::json(
        status,
        &json!({ "id": id, "lease": lease.id, "ttl_ms": ttl, "keys": lease.keys }),
    )
}

/// Describes a lock holder. The JSON doubles as the transaction condition that fences the holder's
/// writes.
fn holder_response(fence: &Fence) -> Response<Body> {
    let key = String::from_utf8_lossy(&fence.key);
    response::json(StatusCode::OK, &json!({ "key": key, "created": fence.token }))
}

fn revision_response(revision: u64) -> Response<Body> {
    response::json(StatusCode::OK, &json!({ "revision": revision }))
}
