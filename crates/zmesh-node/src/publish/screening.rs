//! Shell: Checks the messages that arrive from a publisher against its rights.

use zmesh_mesh::rights::guard::PolicyGuard;
use zmesh_mesh::rights::permissions::Principal;
use zmesh_protocol::access::{Cause, Verb};

use super::inbox::Undeliverable;
use super::wire::PublishEnvelope;

/// Which messages of an envelope must not be delivered. The default accepts all.
#[derive(Debug, Default)]
pub(super) struct Screening {
    pub(super) sender: Principal,
    /// Whether the publisher is a client, which may address only patterns that match the subject.
    pub(super) is_restricted: bool,
    /// The positions of the rejected messages, in order.
    rejected: Vec<(usize, Undeliverable)>,
}

impl Screening {
    /// Checks each message, charges the rate quota, and records the denials.
    #[inline]
    pub(super) fn of(
        envelope: &mut PublishEnvelope,
        sender: &Principal,
        guard: &PolicyGuard,
    ) -> Self {
        let rights = sender.rights();
        if rights.is_unrestricted() {
            return Self { sender: sender.clone(), ..Self::default() };
        }
        // A client cannot prove that it only relays a message.
        envelope.from = None;
        let rejected = (0..).zip(&envelope.contents).filter_map(|(position, content)| {
            let denied = guard.admit(rights, Verb::Publish, content.subject.as_bytes()).err()?;
            let is_passing = matches!(denied.cause, Cause::Pending | Cause::Rate);
            Some((position, if is_passing { Undeliverable::Lost } else { Undeliverable::Denied }))
        });
        Self { sender: sender.clone(), is_restricted: true, rejected: rejected.collect() }
    }

    #[inline]
    pub(super) fn rejection(&self, position: usize) -> Option<Undeliverable> {
        let found = self.rejected.binary_search_by_key(&position, |(position, _)| *position);
        Some(self.rejected[found.ok()?].1)
    }
}
