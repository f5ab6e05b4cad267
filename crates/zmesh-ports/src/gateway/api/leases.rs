//! Leases, and the locks that last as long as they do.

use hyper::{Method, Response, StatusCode};
use serde_json::json;

use super::idempotency;
use crate::error::{Effect, ErrorCode};
use crate::gateway::mesh::Mesh;
use crate::gateway::problem::Problem;
use crate::gateway::request::{Request, text_of};
use crate::gateway::response::{self, Body};
use crate::kv::{Error, Fence, Kv, Lease, Revision};

/// Grants a lease.
pub(super) async fn grant(mesh: &Mesh, request: &Request) -> Result<Response<Body>, Problem> {
    if request.method != Method::POST {
        return Err(Problem::method("POST"));
    }
    let ttl = request.parameters(&["ttl"])?.duration("ttl")?;
    let ttl = ttl.ok_or_else(|| Problem::invalid("say how long it lasts, as in ?ttl=30s"))?;
    let kv = idempotency::store(mesh, request)?.pinned().await?;
    Ok(described(StatusCode::CREATED, &kv, kv.grant(ttl).await?))
}

/// Renews a lease, or ends it.
pub(super) async fn one(
    mesh: &Mesh,
    request: &Request,
    id: &str,
) -> Result<Response<Body>, Problem> {
    if !matches!(request.method, Method::POST | Method::DELETE) {
        return Err(Problem::method("POST, DELETE"));
    }
    request.parameters(&[])?;
    let id: Revision = text_of(id)?.parse().map_err(|_| no_lease())?;
    let kv = idempotency::store(mesh, request)?.of_revision(id);
    Ok(match request.method == Method::POST {
        true => described(StatusCode::OK, &kv, kv.keep_alive(id.number).await?),
        false => done(kv.revoke(id.number).await?.revision),
    })
}

/// Takes a lock, gives it up, or says who has it. All may be repeated, so no `Idempotency-Key` is needed.
pub(super) async fn lock(
    mesh: &Mesh,
    request: &Request,
    name: &str,
) -> Result<Response<Body>, Problem> {
    let name = text_of(name)?;
    match request.method {
        Method::GET | Method::HEAD => {
            request.parameters(&[])?;
            let free = || Problem::new(ErrorCode::NotFound, Effect::None, "nobody has the lock");
            let holder = mesh.kv.elected(&name).await?.ok_or_else(free)?;
            Ok(held(&Fence { key: holder.key, token: holder.created }))
        }
        Method::PUT => {
            let parameters = request.parameters(&["lease", "wait"])?;
            let lease: Revision = parameters.parsed("lease")?.ok_or_else(no_lease)?;
            let wait = parameters.wait("wait")?.unwrap_or_default();
            match mesh.kv.of_revision(lease).lock_by(&name, lease.number, wait).await {
                Ok(Some(fence)) => Ok(held(&fence)),
                Ok(None) => {
                    Err(Problem::new(ErrorCode::CasFailed, Effect::None, "another has the lock")
                        .next("ask again, with ?wait=30s to wait for it"))
                }
                Err(error) => Err(not_locked(error)),
            }
        }
        Method::DELETE => {
            let lease: Revision =
                request.parameters(&["lease"])?.parsed("lease")?.ok_or_else(no_lease)?;
            Ok(done(mesh.kv.of_revision(lease).unlock_by(&name, lease.number).await?))
        }
        _ => Err(Problem::method("GET, HEAD, PUT, DELETE")),
    }
}

/// If the store fell silent, the lease may have a place in the queue, and get the lock later.
fn not_locked(error: Error) -> Problem {
    match error.is_retryable() {
        true => Problem::new(error.code(), Effect::Unknown, error.to_string())
            .next("ask again with the same lease, or end the lease"),
        false => error.into(),
    }
}

fn no_lease() -> Problem {
    Problem::invalid("the id of a lease is needed").next("get one with POST /v1/leases?ttl=30s")
}

fn described(status: StatusCode, kv: &Kv, lease: Lease) -> Response<Body> {
    let id = Revision { cluster: kv.client().cluster(), number: lease.id }.to_string();
    let ttl = lease.ttl.as_millis();
    response::json(
        status,
        &json!({ "id": id, "lease": lease.id, "ttl_ms": ttl, "keys": lease.keys }),
    )
}

/// A holder, as the condition under which transactions are its own.
fn held(fence: &Fence) -> Response<Body> {
    let key = String::from_utf8_lossy(&fence.key);
    response::json(StatusCode::OK, &json!({ "key": key, "created": fence.token }))
}

fn done(revision: u64) -> Response<Body> {
    response::json(StatusCode::OK, &json!({ "revision": revision }))
}
