//! Shell: Sends a large response only when the reader's link and the memory budget can take it.
//!
//! Until then the response stays shared with its other readers, and costs nothing more. Each reply
//! on a link is a copy, and a reply that meets a full queue is dropped.

use std::time::Duration;

use bytes::Bytes;
use zmesh_base::error::ErrorCode;
use zmesh_base::memory::SMALL_BYTES_MAX;
use zmesh_mesh::internals::*;
use zmesh_mesh::{HandlerError, Mesh, Peer};
use zmesh_protocol::replica::operation::{OperationKind, OperationResponse};
use zmesh_transport::transport::Route;

/// How often a waiting response checks its link.
const CHECK_INTERVAL: Duration = Duration::from_millis(10);
/// The time that a reader must have left for a waiting response to be worth sending.
const TIME_LEFT_MIN: Duration = Duration::from_millis(50);

/// Encodes the response to an operation. A read that does not fit is refused, so that the client
/// can combine it with its other reads of the same value when it retries.
pub(super) fn encode_if_fits(
    node: &Mesh,
    route: Route,
    operation: OperationKind,
    response: OperationResponse,
) -> Result<Bytes, HandlerError> {
    let is_read = matches!(operation, OperationKind::ParallelQuery | OperationKind::Query);
    if !is_read || fits(node, route, &response) {
        Ok(response.encode())
    } else {
        Err(busy(&response))
    }
}

/// Encodes the response to a stale or blocking read as soon as it fits. Clients do not retry these.
pub(super) async fn encode_when_fits(
    reader: &Peer,
    response: OperationResponse,
) -> Result<Bytes, HandlerError> {
    while !fits(&reader.mesh(), reader.route(), &response) {
        if reader.time_left().is_none_or(|left| left < TIME_LEFT_MIN) {
            return Err(busy(&response));
        }
        Box::pin(tokio::time::sleep(CHECK_INTERVAL)).await;
    }
    Ok(response.encode())
}

fn fits(node: &Mesh, route: Route, response: &OperationResponse) -> bool {
    let bytes = response.bytes();
    bytes <= SMALL_BYTES_MAX || node.has_capacity_for_reply(route, bytes)
}

fn busy(response: &OperationResponse) -> HandlerError {
    let message = format!(
        "the replica has too many large replies to send, and no space for {} bytes more: try again",
        response.bytes(),
    );
    HandlerError::new(ErrorCode::Busy, message)
}
