//! Which process a name belongs to, when there are two of them.
//!
//! Both ends of a link come here before they join, so that a node is linked to one process of a name at a time:
//! to the one that it knows, while that is heard. One that was replaced does not come back. Nodes that are
//! linked to different processes hear of it from each other; then the greater incarnation has the name
//! everywhere. That is as good as any other rule, and each node can apply it alone.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Core;
use crate::id::{Incarnation, NodeId};
use crate::protocol::system::{Greeting, KnownPeer, KnownPeers, RefuseReason, System};
use crate::time::Time;
use crate::transport::{Address, Route};

/// How long it counts that somebody has mentioned another process.
const MENTION: Duration = Duration::from_secs(90);

/// Other processes that are said to have a name. Whoever tells of one is linked to it, or has not yet noticed its
/// end.
#[derive(Debug, Default)]
pub(super) struct Namesakes {
    mentioned: BTreeMap<NodeId, Mention>,
}

#[derive(Debug)]
struct Mention {
    incarnation: Incarnation,
    first: Time,
    last: Time,
}

impl Namesakes {
    /// Notes a mention; returns whether this process has been mentioned for at least so long.
    fn mention(&mut self, now: Time, peer: &KnownPeer, at_least: Duration) -> bool {
        self.mentioned.retain(|_, old| now.saturating_since(old.last) < MENTION);
        let new = || Mention { incarnation: peer.incarnation, first: now, last: now };
        let mention = self.mentioned.entry(peer.node.clone()).or_insert_with(new);
        if mention.incarnation != peer.incarnation {
            *mention = new();
        }
        mention.last = now;
        now.saturating_since(mention.first) >= at_least
    }
}

impl<T> Core<T> {
    /// What is left of a system message once it is known whose name a greeting has.
    pub(super) fn rightly_named(
        &mut self,
        now: Time,
        route: Route,
        message: System,
    ) -> Option<System> {
        let (System::Hello(greeting) | System::Welcome(greeting)) = &message else {
            return Some(message);
        };
        // Whatever else is wrong with a greeting, the two ends of the link find out.
        if self.settings.identity.admits(greeting).is_err() {
            return Some(message);
        }
        let others = self.peers.others(&greeting.node, greeting.incarnation);
        // The listener itself compares those that have dialed it.
        let is_elsewhere = |other: &Route| match (route, other) {
            (Route::Downstream(_), Route::Downstream(_)) => false,
            (_, other) => route != *other,
        };
        let others: Vec<Route> = others.into_iter().filter(is_elsewhere).collect();
        let reason = if self.listener.has_replaced(&greeting.node, greeting.incarnation) {
            RefuseReason::Stale
        } else if others.iter().any(|other| self.is_held(now, *other, greeting)) {
            RefuseReason::DuplicateId
        } else {
            let successor = greeting.address.clone().map(|address| KnownPeer {
                node: greeting.node.clone(),
                incarnation: greeting.incarnation,
                address,
            });
            for other in others {
                self.part(now, other, &greeting.node, RefuseReason::Stale, successor.clone());
            }
            return Some(message);
        };
        let holder = self.discovery.known(&greeting.node).cloned();
        self.part(now, route, &greeting.node, reason, holder);
        if let Some(address) = self.dialed_address(route) {
            let cause =
                format!("the name of the process there, {}, belongs to another one", greeting.node);
            self.not_linked(now, &address, cause, false);
        }
        None
    }

    /// Whether the process at `route` still has the name that somebody else greets by. Not if that one listens in
    /// its place: then it is gone.
    fn is_held(&self, now: Time, route: Route, greeting: &Greeting) -> bool {
        let address = self.peers.address(&greeting.node);
        if address.is_some() && address == greeting.address.as_ref() {
            return false;
        }
        match route {
            Route::Downstream(route) => !self.listener.is_silent(now, route),
            Route::Upstream(link) => {
                self.dialers.get(&link).is_some_and(|entry| !entry.dialer.is_silent(now))
            }
        }
    }

    /// Ends a link to a process whose name belongs to another one: the `holder`.
    fn part(
        &mut self,
        now: Time,
        route: Route,
        node: &NodeId,
        reason: RefuseReason,
        holder: Option<KnownPeer>,
    ) {
        if matches!(route, Route::Downstream(_)) {
            return self.refuse(now, route, node.clone(), reason);
        }
        // Who was dialed has let us in. A dialer cannot refuse, but it can say who has the name.
        if let Some(holder) = holder {
            self.send_system(now, route, &System::Peers(KnownPeers { peers: vec![holder] }));
        }
        self.send_system(now, route, &System::Goodbye);
        // As for a refusal that lasts: the link rests for a while.
        self.refuse(now, route, node.clone(), RefuseReason::Stale);
    }

    /// Looks for names that others connect with another process than we do.
    pub(super) fn compare_names(&mut self, now: Time, known: &KnownPeers) {
        for peer in &known.peers {
            if peer.node == self.settings.identity.node {
                self.own_name(now, peer);
            } else if let Some(ours) = self.peers.reached(&peer.node)
                && ours < peer.incarnation
                && self.settings.trust.may_be(peer.address.key().as_ref(), &peer.node)
                && self.namesakes.mention(now, peer, self.settings.heartbeat.ghost_timeout)
            {
                tracing::warn!(node = %peer.node, address = %peer.address, "two processes have this name");
                self.listener.forgive(&peer.node, peer.incarnation);
                for route in self.peers.others(&peer.node, peer.incarnation) {
                    self.part(now, route, &peer.node, RefuseReason::Stale, Some(peer.clone()));
                }
            }
        }
    }

    /// Somebody is linked to a process that has our own name. If it is not our former life, that stays so.
    fn own_name(&mut self, now: Time, peer: &KnownPeer) {
        let is_other = peer.incarnation != self.settings.identity.incarnation
            && !self.discovery.is_ours(&peer.address);
        if is_other && self.namesakes.mention(now, peer, self.settings.heartbeat.ghost_timeout) {
            self.namesake = Some((now, peer.address.clone()));
            let node = &self.settings.identity.node;
            let cause = format!(
                "the process there has the name of this node, {node}, and others are linked to it"
            );
            self.complain(now, &peer.address, cause, false);
        }
    }

    /// Where another process with our name is, if one was mentioned lately.
    pub(super) fn namesake(&self, now: Time) -> Option<&Address> {
        let (at, address) = self.namesake.as_ref()?;
        (now.saturating_since(*at) < MENTION).then_some(address)
    }
}
