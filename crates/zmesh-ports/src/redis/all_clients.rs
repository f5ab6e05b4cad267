//! Shell: `CLIENT LIST`, `KILL` and `UNBLOCK`, which apply to the clients of all Redis ports.
//!
//! Job libraries count their workers with them. The request to another port is the caller's id and
//! the command's words, and the reply has a line for each client that the command applies to.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::task::JoinSet;
use zmesh_mesh::{Call, HandlerId};
use zmesh_node::__private::RedisClientsRequest;
use zmesh_node::Node;

use super::clients::Clients;
use super::shared::Shared;
use crate::access::{Identity, Rights};
use crate::codec::{Encoding, List, Plain, Value};
use crate::kv::redis::args::Args;
use crate::kv::redis::reply::{Answer, OK, require};
use crate::port::credentials::Credentials;

type ClientsPayload = (Plain, List<Value>);

/// The subject to which every Redis port subscribes.
const MAILBOX: &str = "%port.redis";
/// How long another port has to respond. After that, its clients are left out.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Removes a handler when its port stops.
struct ClientsHandler<'a>(&'a Node, HandlerId);

impl Drop for ClientsHandler<'_> {
    fn drop(&mut self) {
        self.0.remove_handler(self.1);
    }
}

/// Whether the words of `CLIENT` have one of these subcommands.
pub(super) fn is_for_all(words: &[Bytes]) -> bool {
    Args::new(words).option(&["KILL", "LIST", "UNBLOCK"]).is_some()
}

/// Runs the command of the client `id`.
pub(super) async fn answer(
    port: &Shared,
    id: u64,
    caller: &Credentials,
    words: &[Bytes],
) -> Answer {
    let only = only(&caller.rights(), Some(caller.identity()));
    let mut lines =
        port.clients.lock().apply(id, only.as_ref(), &mut Args::new(words))?.into_bytes();
    let subcommand = Args::new(words).option(&["KILL", "LIST"]);
    // `UNBLOCK`, and `KILL` with only an address, apply to one client.
    let has_address = subcommand == Some("KILL") && words.len() == 3;
    if lines.is_empty() || subcommand.is_some() && !has_address {
        lines.extend(ask_others(&port.node, ClientsPayload::encode(&(id, words.to_vec()))).await);
    }
    match subcommand {
        Some("LIST") => Ok(Bytes::from(lines).into()),
        _ if has_address => require(!lines.is_empty(), "ERR No such client").map(|()| OK),
        _ => Ok(lines.split_inclusive(|byte| *byte == b'\n').count().into()),
    }
}

/// Answers the other ports, until the future is dropped.
pub(super) async fn serve(node: &Node, clients: &Arc<Mutex<Clients>>) {
    let clients = Arc::clone(clients);
    let registered = RedisClientsRequest::serve(node, move |call: &Call| {
        let only = only(call.peer.rights(), call.peer.identity());
        let request = ClientsPayload::decode(call.payload.clone()).ok();
        let lines = request.filter(|(_, words)| !words.is_empty()).and_then(|(id, words)| {
            clients.lock().apply(id, only.as_ref(), &mut Args::new(&words)).ok()
        });
        lines.unwrap_or_default().into()
    });
    // Of several Redis ports of one node, the first answers.
    if let Ok(handler) = registered {
        let _registration = ClientsHandler(node, handler);
        std::future::pending().await
    }
}

/// The identity to whose clients a caller is limited, if the policy restricts it.
fn only(rights: &Rights, identity: Option<&Identity>) -> Option<Identity> {
    (!rights.is_unrestricted()).then(|| identity.cloned().unwrap_or_else(Identity::anonymous))
}

async fn ask_others(node: &Node, payload: Bytes) -> Vec<u8> {
    let ports = node.subscribers().into_iter().filter(|it| it.linked && it.pattern == MAILBOX);
    let others = BTreeSet::from_iter(ports.map(|it| it.node).filter(|it| it != node.id()));
    let requests = others.into_iter().map(|other| {
        let node = node.clone();
        let payload = payload.clone();
        async move { RedisClientsRequest::send(&node, &other, payload, TIMEOUT).await }
    });
    JoinSet::from_iter(requests).join_all().await.into_iter().flatten().flatten().collect()
}
