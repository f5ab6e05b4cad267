//! Shell: Starts pub/sub on every node, so that a node knows the subscribers before it first
//! publishes.

use std::sync::Arc;

use bytes::Bytes;

use super::error::PublishError;
use super::sending::publish;
use super::service::Service;
use super::wire::{BURST, Content, Envelope, INTEREST, Interest, MESSAGE, RELAY};
use crate::codec::Malformed;
use crate::error::ErrorCode;
use crate::keys::Role;
use crate::node::{HandlerError, Node, RegisterError, WeakNode};

/// Maximum number of messages that a node relays concurrently.
const RELAYED_MAX: usize = 1_024;

/// Attaches the pub/sub service to a new node and registers its handlers.
pub(crate) fn start_service(node: &Node) -> Result<(), RegisterError> {
    let service = Arc::new(Service::new(node));
    node.attach(Arc::clone(&service) as Arc<_>);
    node.take_part(&service);
    handle(node, &service)
}

fn handle(node: &Node, service: &Arc<Service>) -> Result<(), RegisterError> {
    // The interest, message and burst handlers never wait, so they run in arrival order.
    let (weak, receiver) = (node.downgrade(), Arc::clone(service));
    let interest = node.on_system(INTEREST, Role::Client).concurrent(usize::MAX);
    interest.request_raw(move |call| {
        let interest = Interest::decode(call.payload).map_err(malformed);
        let answer = interest.and_then(|it| receiver.apply(&upgrade(&weak)?, call.peer.id(), it));
        std::future::ready(answer.map(|answer| answer.encode()))
    })?;
    let receiver = Arc::clone(service);
    let message = node.on_system(MESSAGE, Role::Client).concurrent(usize::MAX);
    message.tick_raw(move |call| {
        let taken = Envelope::decode(call.payload, call.peer.headers())
            .map(|it| receiver.receive(call.peer.id(), it));
        std::future::ready(taken.map(|()| Bytes::new()).map_err(malformed))
    })?;
    let receiver = Arc::clone(service);
    node.on_system(BURST, Role::Client).concurrent(usize::MAX).tick_raw(move |call| {
        let taken =
            Envelope::decode_burst(call.payload).map(|it| receiver.receive(call.peer.id(), it));
        std::future::ready(taken.map(|()| Bytes::new()).map_err(malformed))
    })?;
    let weak = node.downgrade();
    let relay = node.on_system(RELAY, Role::Client).concurrent(RELAYED_MAX);
    relay.request_raw(move |call| {
        let node = upgrade(&weak);
        async move {
            let (node, content) = (node?, Content::decode(call.payload).map_err(malformed)?);
            let content = Content { headers: call.peer.headers().clone(), ..content };
            let refused = |error: PublishError| HandlerError::new(error.code(), error.to_string());
            let allowed = node.check(content.subject.as_str(), &content.payload);
            allowed.map_err(|error| refused(error.into()))?;
            let sent = publish(&node, call.peer.id(), &content).await.map_err(refused)?;
            Ok(Bytes::copy_from_slice(&(sent as u64).to_le_bytes()))
        }
    })?;
    Ok(())
}

fn upgrade(node: &WeakNode) -> Result<Node, HandlerError> {
    let stopping = || HandlerError::new(ErrorCode::ShuttingDown, "the node is stopping");
    node.upgrade().ok_or_else(stopping)
}

fn malformed(_: Malformed) -> HandlerError {
    HandlerError::new(ErrorCode::InvalidPayload, "malformed, see docs/internals/publish.md")
}
