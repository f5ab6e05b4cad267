//! `zmesh serve --print`: prints ticks to standard output, one per line.
//!
//! A dedicated thread does the writes, so that a slow reader cannot block the node. Ticks that do
//! not fit into its queue are dropped with a warning.

use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::thread;

use bytes::Bytes;
use serde::Serialize;
use serde_json::Value;
use zmesh::{Call, HandlerError, Node, NodeId, RegisterError};
use zmesh_protocol::json::{to_json, try_to_json};

use crate::cli::output::Output;

/// Maximum number of ticks queued for printing.
const QUEUED_MAX: usize = 1_024;

/// One tick in output form.
#[derive(Debug, Serialize)]
struct Tick {
    subject: String,
    from: NodeId,
    payload: Value,
    /// Why the payload has no JSON form.
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

/// Prints every tick whose subject matches, until standard output is closed.
pub(crate) fn ticks(node: &Node, pattern: &str, out: Output) -> Result<(), RegisterError> {
    let (queue, written) = sync_channel(QUEUED_MAX);
    thread::spawn(move || write(&written, out));
    node.on(pattern).tick_raw(move |call| print(call, queue.clone()))?;
    Ok(())
}

async fn print(call: Call, queue: SyncSender<Tick>) -> Result<Bytes, HandlerError> {
    let (payload, error) = match try_to_json(call.format, &call.payload) {
        Ok(payload) => (payload, None),
        Err(error) => (to_json(call.format, &call.payload), Some(error.to_string())),
    };
    let tick = Tick {
        subject: call.peer.subject().to_owned(),
        from: call.peer.id().clone(),
        payload,
        error,
    };
    if let Err(TrySendError::Full(tick)) = queue.try_send(tick) {
        tracing::warn!(subject = %tick.subject, from = %tick.from, "a tick was not printed");
    }
    Ok(Bytes::new())
}

fn write(queue: &Receiver<Tick>, out: Output) {
    for tick in queue {
        let written = if out.is_json() || !out.is_terminal() {
            out.json(&tick)
        } else {
            out.text(&format!("{}  {}  {}", tick.subject, tick.from, tick.payload))
        };
        if written.is_err() {
            // The reader has closed the output, so there is nowhere to report the error.
            return;
        }
    }
}
