//! Shell: Starts pub/sub on every node, so that a node knows the subscribers before it first
//! publishes.

use std::sync::Arc;

use bytes::Bytes;
use zmesh_base::Incarnation;
use zmesh_base::error::ErrorCode;
use zmesh_mesh::internals::*;
use zmesh_mesh::{HandlerError, Mesh, Peer, RegisterError};
use zmesh_protocol::access::Verb;
use zmesh_protocol::codec::{Malformed, Reader};
use zmesh_transport::keys::Role;

use super::error::PublishError;
use super::path::{PublishPath, RELAYED_MAX};
use super::screening::Screening;
use super::sending::publish;
use super::service::Service;
use super::wire::{
    BURST, INTEREST, Interest, LOOKUP, MESSAGE, NOTICE, Publication, PublishEnvelope, RECEIPT,
    RELAY,
};

/// Attaches the pub/sub service to a new node and registers its handlers.
pub(crate) fn start_service(node: &Mesh) -> Result<(), RegisterError> {
    let service = Arc::new(Service::new(node));
    node.attach(Arc::clone(&service) as Arc<_>);
    node.take_part(&service);
    handle(node, &service)
}

fn handle(node: &Mesh, service: &Arc<Service>) -> Result<(), RegisterError> {
    // The handlers of interests, ticks and receipts never wait, so they run in arrival order.
    let receiver = Arc::clone(service);
    let interest = node.on_system(INTEREST, Role::Client).concurrent(usize::MAX);
    interest.request_raw(move |call| {
        let interest = Interest::decode(call.payload).map_err(malformed);
        let answer = interest.and_then(|it| receiver.apply(&call.peer.mesh(), call.peer.id(), it));
        std::future::ready(answer.map(|answer| answer.encode()))
    })?;
    // A node sends its subscriptions to all that can reach it, so they are no secret.
    node.on_system(LOOKUP, Role::Client).request_raw(|mut call| async move {
        let node = call.peer.mesh();
        let of = Incarnation(call.payload.u64().map_err(malformed)?);
        let found = Service::on(&node).interest_of(&node, call.peer.id(), of);
        Ok(found.as_ref().map(Interest::encode).unwrap_or_default())
    })?;
    let receiver = Arc::clone(service);
    let guard = Arc::clone(node.guard());
    let receive = move |from: &Peer, envelope: Result<PublishEnvelope, Malformed>| {
        let taken = envelope.map(|mut envelope| {
            let screening = Screening::of(&mut envelope, from.sender(), &guard);
            receiver.receive(from.id(), envelope, &screening);
        });
        std::future::ready(taken.map(|()| Bytes::new()).map_err(malformed))
    };
    let receive_burst = receive.clone();
    let receive_notice = receive.clone();
    let message = node.on_system(MESSAGE, Role::Client).concurrent(usize::MAX);
    message.tick_raw(move |call| {
        receive(&call.peer, PublishEnvelope::decode(call.payload, call.peer.headers()))
    })?;
    let receiver = Arc::clone(service);
    node.on_system(BURST, Role::Client).concurrent(usize::MAX).tick_raw(move |call| {
        match PublishEnvelope::decode_burst(call.payload) {
            Ok(last) if last.contents.is_empty() => {
                receiver.finished(call.peer.id(), last);
                std::future::ready(Ok(Bytes::new()))
            }
            burst => receive_burst(&call.peer, burst),
        }
    })?;
    node.on_system(NOTICE, Role::Client).concurrent(usize::MAX).tick_raw(move |call| {
        receive_notice(&call.peer, PublishEnvelope::decode_burst(call.payload))
    })?;
    let receiver = Arc::clone(service);
    node.on_system(RECEIPT, Role::Client).concurrent(usize::MAX).request_raw(move |call| {
        let reply = PublishEnvelope::decode_burst(call.payload).and_then(|asked| {
            let position = asked.position.ok_or(Malformed)?;
            let node = call.peer.mesh();
            Ok(receiver.acknowledge(&node, call.peer.id(), asked.origin, position).encode())
        });
        std::future::ready(reply.map_err(malformed))
    })?;
    let relay = node.on_system(RELAY, Role::Client).concurrent(RELAYED_MAX);
    relay.request_raw(|call| async move {
        let node = call.peer.mesh();
        let content = Publication::decode(call.payload).map_err(malformed)?;
        let content = Publication { headers: call.peer.headers().clone(), ..content };
        let refused = |error: PublishError| HandlerError::new(error.code(), error.to_string());
        // Subscribers see only this node, so it needs the right, and checks the publisher's.
        node.guard().admit(call.peer.rights(), Verb::Publish, content.subject.as_bytes())?;
        let allowed = node.admit_publication(&content.subject, content.payload.len());
        allowed.map_err(|error| refused(error.into()))?;
        let _pending = Service::on(&node).pending();
        let sent = publish(&node, call.peer.id(), &content, PublishPath::Direct).await;
        let sent = sent.map_err(refused)?;
        Ok(Bytes::copy_from_slice(&(sent as u64).to_le_bytes()))
    })?;
    Ok(())
}

fn malformed(_: Malformed) -> HandlerError {
    HandlerError::new(ErrorCode::InvalidPayload, "malformed, see docs/internals/publish.md")
}
