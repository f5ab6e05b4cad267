//! Shell: Finds the members that have taken the place of those which a token names.
//!
//! A member that listens at one of the token's addresses proves with the
//! [cluster's key](Token::cluster_key) which key it has now.

use std::time::Duration;

use tokio::task::JoinSet;
use zmesh_base::erased;
use zmesh_mesh::internals::*;
use zmesh_mesh::link::dialer::DialerEvent;
use zmesh_mesh::{Event, Events};
use zmesh_protocol::join::{Contact, Token};
use zmesh_transport::__private::{OTHER_KEY, look_up};
use zmesh_transport::transport::Address;

use super::linked_members;
use crate::Node;

/// How often a node without a link to a member looks for one. It does not dial a revoked key, so no
/// handshake would fail.
const SEARCH_INTERVAL: Duration = Duration::from_secs(2);

/// The member at `address`, if it has another key than the address names.
pub(super) async fn replacement(token: &Token, address: &Address) -> Option<Contact> {
    member_to_dial(token, address, "").await
}

/// The member to dial at `address` after its link has closed for this reason. Behind a load balancer
/// that can be the same one again, since each connection may reach another.
#[erased]
pub async fn member_to_dial(token: &Token, address: &Address, reason: &str) -> Option<Contact> {
    let (node, key) = look_up(address, token.cluster_key()?).await?;
    (address.key() != Some(key) || reason == OTHER_KEY)
        .then(|| Contact { node, address: address.clone().with_key(Some(key)) })
}

/// Keeps the keys of the `seeds` of a node current, until it stops.
pub fn follow_replacements(node: &Node, token: &Token, seeds: Vec<Address>) {
    if token.cluster_key().is_some() {
        node.spawn_task(follow(node.weak(), token.clone(), seeds, node.events()));
    }
}

pub(super) async fn follow(node: Node, token: Token, mut seeds: Vec<Address>, mut events: Events) {
    let mut lookups = JoinSet::new();
    let mut pending = vec![false; seeds.len()];
    // An address that was given without a key is looked up immediately.
    for (at, seed) in seeds.iter().enumerate().filter(|(_, it)| it.key() == token.cluster_key()) {
        let token = token.clone();
        let seed = seed.clone();
        lookups.spawn(async move { (at, replacement(&token, &seed).await) });
        pending[at] = true;
    }
    loop {
        let refused = tokio::select! {
            biased;
            Some(Ok((at, found))) = lookups.join_next() => {
                pending[at] = false;
                if let Some(member) = found {
                    replace(&node, &mut seeds[at], member);
                }
                continue;
            }
            refusal = next_refusal(&mut events) => Some(refusal),
            () = tokio::time::sleep(SEARCH_INTERVAL) => None,
        };
        let is_suspect = |seed: &Address| match &refused {
            Some((refused, _)) => refused == seed,
            None => linked_members(&node).is_empty(),
        };
        for (at, seed) in seeds.iter().enumerate().filter(|(_, seed)| is_suspect(seed)) {
            if !std::mem::replace(&mut pending[at], true) {
                let token = token.clone();
                let seed = seed.clone();
                let reason = refused.clone().map(|(_, reason)| reason).unwrap_or_default();
                lookups.spawn(async move { (at, member_to_dial(&token, &seed, &reason).await) });
            }
        }
    }
}

fn replace(node: &Node, seed: &mut Address, member: Contact) {
    tracing::info!(member = %member.node, address = %member.address, "found a new member");
    node.disconnect(seed);
    node.introduce(std::slice::from_ref(&member));
    *seed = member.address;
    if let Err(error) = node.connect(seed.clone()) {
        tracing::warn!(%error, "cannot connect to a new member");
    }
}

async fn next_refusal(events: &mut Events) -> (Address, String) {
    loop {
        match events.next().await {
            Ok(Some(Event::Client { address, event: DialerEvent::Closed { reason } })) => {
                return (address, reason);
            }
            Ok(None) => std::future::pending().await,
            Ok(Some(_)) | Err(_) => {}
        }
    }
}
