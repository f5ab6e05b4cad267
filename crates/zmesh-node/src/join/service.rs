//! Shell: A member's handler of applications from newcomers.
//!
//! The handshake has shown that the newcomer has the token. The handler checks that it owns its
//! key, and that this node's allow-list file does not have the name. The store decides the rest
//! atomically, so a single-use token admits one key whichever members are asked.

use std::time::Duration;

use bytes::Bytes;
use zmesh_base::erased;
use zmesh_base::error::ErrorCode;
use zmesh_base::limit::JOIN_APPLICATIONS;
use zmesh_mesh::internals::*;
use zmesh_mesh::{Call, HandlerError, RegisterError};
use zmesh_protocol::access::{Change, Policy, Redemption, Rejected};
use zmesh_protocol::join::{Admission, Application, SUBJECT};
use zmesh_protocol::payload;
use zmesh_transport::keys::{AllowList, KEY_BYTES, PublicKey, Role};

use crate::{Node, access};

/// Admits newcomers with the join tokens of the policy. `log_groups` is the cluster's number of
/// Raft groups for the log.
///
/// # Errors
///
/// [`RegisterError`]: the node already does.
pub fn serve(node: &Node, log_groups: u16) -> Result<(), RegisterError> {
    let on = node.on_system(SUBJECT, Role::Peer).concurrent(JOIN_APPLICATIONS);
    on.request_raw(move |call| admit(call, log_groups))?;
    node.accept_applications();
    Ok(())
}

#[erased]
async fn admit(call: Call, log_groups: u16) -> Result<Bytes, HandlerError> {
    let node = call.peer.node();
    let malformed = || HandlerError::refused("the application is malformed");
    let (token, application) = call.payload.split_at_checked(KEY_BYTES).ok_or_else(malformed)?;
    let token = PublicKey::from_bytes(token).map_err(|_| malformed())?;
    let application: Application = payload::decode(application).map_err(|_| malformed())?;
    if !node.keys().is_some_and(|own| application.proof.is_from(&application.key, own, &token)) {
        return Err(HandlerError::refused("the newcomer has not proved that it owns its key"));
    }
    let list = node.allow_list();
    let access = node.access();
    let redemption = decide(&access.policy(), &list, token, &application);
    let redemption = redemption.map_err(|error| HandlerError::refused(error.to_string()))?;
    let name = redemption.name.clone();
    let role = redemption.role;
    let key = redemption.key;
    // A key that is already admitted needs no quorum.
    if list.role(&key) == Role::Revoked {
        let timeout = call.peer.time_left().unwrap_or(Duration::ZERO);
        let access = access.with_timeout(timeout);
        let mut policies = node.guard().changes();
        access.change([Change::Redeem(redemption)]).await.map_err(failed)?;
        tracing::info!(identity = %name, %role, %key, "a join token has admitted a key");
        // The newcomer dials as soon as it has the reply.
        let applied =
            async { policies.wait_for(|it| it.identify_key(&key).is_some()).await.is_ok() };
        let _is_applied = tokio::time::timeout(timeout, applied).await;
    }
    let admission = Admission { name, role, log_groups, members: super::members(&node) };
    payload::encode(&admission).map(Bytes::from).map_err(HandlerError::from)
}

/// Chooses the identity of an applicant, and checks it against the entries of the effective
/// allow-list that the store cannot see.
fn decide(
    policy: &Policy,
    list: &AllowList,
    token: PublicKey,
    application: &Application,
) -> Result<Redemption, Rejected> {
    let record = policy.join_tokens().find(|it| it.key == token).ok_or(Rejected::TokenUnknown)?;
    let (name, role) = match &application.peer {
        Some(name) => (name.clone(), Role::Peer),
        None => record.program(),
    };
    let key = application.key;
    let is_guest = |key: &PublicKey| policy.join_tokens().any(|it| it.guest == Some(*key));
    let is_local = |key: &PublicKey| policy.identify_key(key).is_none() && !is_guest(key);
    match list.get(&key) {
        Some(known) if (&known.node, known.role) != (&name, role) => Err(Rejected::Invalid(
            format!("the key {key} is revoked, or has another owner; generate a new one"),
        )),
        None if list.iter().any(|(key, it)| it.node == name && is_local(key)) => {
            Err(Rejected::Name(name))
        }
        Some(_) | None => {
            Ok(Redemption { token, name, role, key, temporary: application.temporary })
        }
    }
}

/// Only a rejection is final; after any other error the newcomer applies again. So it does if the
/// policy is full, because unused keys expire.
fn failed(error: access::Error) -> HandlerError {
    if matches!(&error, access::Error::Rejected(it) if *it != Rejected::TooLarge) {
        HandlerError::refused(error.to_string())
    } else {
        HandlerError::new(ErrorCode::Busy, format!("{}: {error}", error.code()))
    }
}
