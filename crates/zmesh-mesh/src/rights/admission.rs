//! Admission by join token: the member's side, which passes applications to a handler, and the
//! newcomer's, which dials nothing until its key is admitted.
//!
//! Invariant: the key of a join token never joins. It gets no name, gossip or labels, and the core
//! keeps no state for its connections.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use zmesh_base::Time;
use zmesh_base::error::ErrorCode;
use zmesh_protocol::headers::Headers;
use zmesh_protocol::join::{APPLICATION_BYTES_MAX, SUBJECT};
use zmesh_transport::keys::{AllowList, KeyPair, PublicKey};
use zmesh_transport::transport::{Address, Route};

use super::key_refusals::KeyRefusals;
use super::permissions::Principal;
use crate::core::{Core, Output};
use crate::discovery;
use crate::message::Inbound;
use crate::wire::envelope::{Envelope, Kind, Limits};
use zmesh_transport::internals::*;

/// How long an application may occupy a handler.
const APPLICATION_TIME_MAX: Duration = Duration::from_secs(10);

impl<T> Core<T> {
    /// Lets the keys of the policy's join tokens connect.
    pub(crate) fn accept_applications(&mut self, now: Time) {
        self.authority.accept_applications();
        self.merge_allow_list(now);
    }

    /// Trusts these members as peers, unless the policy or the application's list says otherwise.
    pub(crate) fn introduce(&mut self, now: Time, members: &AllowList) {
        self.authority.introduce(members);
        self.merge_allow_list(now);
    }

    pub(crate) fn answer_lookups(&mut self, cluster_keys: Vec<KeyPair>) {
        self.outputs.push(Output::AnswerLookups(self.settings.identity.node.clone(), cluster_keys));
    }

    /// Suspends dialing, or dials every address without a link immediately.
    pub(crate) fn hold_dialing(&mut self, now: Time, is_held: bool) {
        self.authority.hold_dialing(is_held);
        self.update_discovery(now);
    }

    /// Hangs up, and uses these keys and this address once dialing resumes.
    pub(crate) fn replace_keys(&mut self, now: Time, keys: KeyPair, address: Option<Address>) {
        self.hold_dialing(now, true);
        self.principals.set_own_key(Some(keys.public()));
        self.outputs.push(Output::ReplaceKeys(Box::new(keys)));
        Arc::make_mut(&mut self.settings.identity).address.clone_from(&address);
        self.discovery.handle(now, discovery::Input::Address(address));
        self.drain_discovery(now);
        self.announce_identity(now);
        self.authority.refusals = KeyRefusals::default();
    }

    /// Records the result of presenting the join token.
    pub(crate) fn note_application(&mut self, is_refused: bool) {
        self.authority.refusals.is_token_refused = Some(is_refused);
    }

    /// Whether the members keep refusing this node. A minority may merely lack the latest policy,
    /// unless one of them has withdrawn the access of a joined link.
    pub(crate) fn is_refused_for_good(&self, now: Time) -> bool {
        let refusals = &self.authority.refusals;
        if !refusals.is_any()
            || self.is_member()
            || self.peers.linked().any(|(node, ..)| self.has_peer_role(node))
        {
            return false;
        }
        let seeds = self.unlinked(now);
        let refusing = seeds.iter().filter(|seed| refusals.is_lasting(&seed.address)).count();
        let tolerated = if self.authority.is_refused { 0 } else { seeds.len() / 2 };
        refusing > tolerated
    }

    /// Reports why the seeds without a link have none.
    pub(crate) fn not_admitted(&mut self, now: Time, cause: &str) {
        for address in self.discovery.unlinked() {
            self.not_linked(now, &address, cause.to_owned(), false);
        }
    }

    /// Whether `key` may present a join token on this route. It must not reuse a peer's routing id.
    pub(crate) fn is_applicant(&self, route: Route, key: &PublicKey) -> bool {
        self.authority.list().is_some_and(|list| list.is_applicant(key))
            && !self.links.is_open(route)
    }

    /// Handles a frame from the key of a join token, which must be exactly one application. The
    /// handler gets it from this node, with the token's key in front.
    #[cold]
    pub(crate) fn accept_application(
        &mut self,
        now: Time,
        route: Route,
        token: PublicKey,
        frame: &Bytes,
    ) {
        let limits = Limits { payload_bytes_max: APPLICATION_BYTES_MAX };
        let Ok(envelope) = Envelope::decode(frame, &limits) else {
            return self.counters.reject("foreign_key");
        };
        if envelope.kind != Kind::Request || envelope.subject.as_str() != SUBJECT {
            return self.counters.reject("foreign_key");
        }
        if !self.authority.take_application(now, token) {
            self.counters.over_rate += 1;
            let message = "the join token is presented too often";
            return self.reply_error(now, route, envelope.request, ErrorCode::Busy, message);
        }
        let time_left = envelope.time_left.unwrap_or(Duration::MAX).min(APPLICATION_TIME_MAX);
        debug_assert!(self.joined_as(route).is_none(), "the key of a join token never joins");
        self.outputs.push(Output::Deliver(Inbound {
            peer: self.settings.identity.node.clone(),
            sender: Principal::default(),
            route,
            request: envelope.request,
            payload: [&token.as_bytes()[..], &envelope.payload[..]].concat().into(),
            subject: envelope.subject,
            format: envelope.format,
            headers: Headers::new(),
            deadline: Some(now + time_left),
        }));
    }
}
