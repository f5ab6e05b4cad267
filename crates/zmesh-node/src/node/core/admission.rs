//! Admission by join token: the member's side, which passes applications to a handler, and the
//! newcomer's, which dials nothing until its key is admitted.
//!
//! Invariant: the key of a join token never joins. It gets no name, gossip or labels, and the core
//! keeps no state for its connections.

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use zmesh_protocol::join::{APPLICATION_BYTES_MAX, SUBJECT};

use super::{Core, Delivery, Output};
use crate::error::ErrorCode;
use crate::keys::{AllowList, PublicKey};
use crate::link::rate::Rate;
use crate::link::trust::Trust;
use crate::node::permissions::Sender;
use crate::protocol::envelope::{Envelope, Kind, Limits};
use crate::protocol::headers::Headers;
use crate::time::Time;
use crate::transport::Route;

/// How many applications a member accepts per second with one token.
const APPLICATIONS_PER_SECOND: NonZeroU32 = NonZeroU32::new(20).expect("not zero");
/// How long an application may occupy a handler.
const APPLICATION_TIME_MAX: Duration = Duration::from_secs(10);

/// The inputs of the effective allow-list besides the policy, and the state of applications.
#[derive(Debug, Default)]
pub(super) struct Admission {
    /// The application's allow-list.
    pub(super) own: Arc<AllowList>,
    /// The members that this node knows from its join token.
    pub(super) introduced: AllowList,
    /// Whether this node admits newcomers.
    pub(super) is_open: bool,
    /// Whether this node dials nothing, because its key would be refused.
    pub(super) is_held: bool,
    /// By the key of a token on the allow-list.
    pub(super) rates: BTreeMap<PublicKey, Rate>,
}

impl Admission {
    pub(super) fn new(trust: &Trust) -> Self {
        match trust {
            Trust::Listed(own) => Self { own: Arc::clone(own), ..Self::default() },
            Trust::Open { .. } | Trust::Told => Self::default(),
        }
    }
}

impl<T> Core<T> {
    /// Lets the keys of the policy's join tokens connect.
    pub(crate) fn accept_applications(&mut self, now: Time) {
        self.admission.is_open = true;
        self.merge_allow_list(now);
    }

    /// Trusts these members as peers, unless the policy or the application's list says otherwise.
    pub(crate) fn introduce(&mut self, now: Time, members: &AllowList) {
        self.admission.introduced.imply_all(members);
        self.merge_allow_list(now);
    }

    /// Suspends dialing, or dials every address without a link immediately.
    pub(crate) fn hold_dialing(&mut self, now: Time, is_held: bool) {
        self.admission.is_held = is_held;
        self.update_discovery(now);
    }

    /// Reports why the seeds without a link have none.
    pub(crate) fn not_admitted(&mut self, now: Time, cause: &str) {
        for address in self.discovery.unlinked() {
            self.not_linked(now, &address, cause.to_owned(), false);
        }
    }

    /// Whether `key` may present a join token on this route. It must not reuse a peer's routing id.
    pub(super) fn is_applicant(&self, route: Route, key: &PublicKey) -> bool {
        matches!(&self.settings.trust, Trust::Listed(list) if list.is_applicant(key))
            && self.queues.peek(route).is_none()
    }

    /// Handles a frame from the key of a join token, which must be exactly one application. The
    /// handler gets it from this node, with the token's key in front.
    #[cold]
    pub(super) fn accept_application(
        &mut self,
        now: Time,
        route: Route,
        token: PublicKey,
        frame: &Bytes,
    ) {
        let limits = Limits { payload_bytes_max: APPLICATION_BYTES_MAX };
        let is_application =
            |it: &Envelope| it.kind == Kind::Request && it.subject.as_str() == SUBJECT;
        let Some(envelope) = Envelope::decode(frame, &limits).ok().filter(is_application) else {
            return self.counters.reject("foreign_key");
        };
        if !self.admission.rates.entry(token).or_default().take(now, APPLICATIONS_PER_SECOND) {
            self.counters.over_rate += 1;
            let message = "the join token is presented too often";
            return self.reply_error(now, route, envelope.request, ErrorCode::Busy, message);
        }
        let time_left = envelope.time_left.unwrap_or(Duration::MAX).min(APPLICATION_TIME_MAX);
        self.outputs.push_back(Output::Deliver(Delivery {
            peer: self.settings.identity.node.clone(),
            sender: Sender::default(),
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
