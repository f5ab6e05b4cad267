//! Shell: Lists and promotes mirrors for clients that lack this module, such as Python programs.

use bytes::Bytes;
use serde_json::{Value, json};
use zmesh_client::mirror::MirrorRequest;
use zmesh_mesh::internals::*;
use zmesh_mesh::{Call, HandlerError, Mesh, RegisterError};
use zmesh_node::access::{Access, Verb};
use zmesh_node::internals::*;

use super::{MirrorError, Report, promote_all, reports};
use crate::error::ErrorCode;

/// Answers the requests `_mirror.status` and `_mirror.promote`, as every member of `zmesh serve`
/// does. They need unrestricted rights.
///
/// # Errors
///
/// [`RegisterError`]: the node already answers them.
pub fn serve_requests(node: &Mesh) -> Result<(), RegisterError> {
    MirrorRequest::Status.serve(node, status)?;
    MirrorRequest::Promote.serve(node, promote)
}

async fn status(call: Call) -> Result<Bytes, HandlerError> {
    let reports = reports(&authorized(&call)?).await;
    let reports = reports.map_err(|error| HandlerError::new(error.code(), error.to_string()))?;
    Ok(reply(&json!({ "mirrors": Vec::from_iter(reports.iter().map(Report::to_json)) })))
}

async fn promote(call: Call) -> Result<Bytes, HandlerError> {
    // `QuorumFailed` means to the client that the operation may have taken effect.
    let unfinished = |error: MirrorError| {
        if matches!(error, MirrorError::Incomplete) {
            return HandlerError::new(ErrorCode::Refused, format!("{error}; nothing was changed"));
        }
        let message = format!("{error}; the mirrors may have stopped, so promote them again");
        HandlerError::new(ErrorCode::QuorumFailed, message)
    };
    let promotion = promote_all(&authorized(&call)?).await.map_err(unfinished)?;
    if promotion.mirrors.is_empty() {
        return Err(HandlerError::new(ErrorCode::NotFound, "this cluster has no mirror"));
    }
    Ok(reply(&promotion.to_json()))
}

/// Checks the caller's rights, and returns this node, which does the work with its own rights.
fn authorized(call: &Call) -> Result<Mesh, HandlerError> {
    let node = call.peer.mesh();
    call.peer.rights().check_unrestricted(Verb::Manage, "all mirrors").map_err(|denied| {
        Access::of(&node).denied(&denied);
        HandlerError::new(denied.code(), denied.to_string())
    })?;
    Ok(node)
}

fn reply(json: &Value) -> Bytes {
    json.to_string().into()
}
