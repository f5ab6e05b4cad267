//! Shell: Applies the access policy to the operations of a replica's clients.
//!
//! A follower checks an operation, and forwards it unchanged under its caller's identity. Only the
//! replica that runs it charges the rate quotas and uses the rewritten form.
//!
//! Invariant: an operation that is denied here was not proposed.

use std::sync::Arc;

use bytes::Bytes;
use zmesh_mesh::internals::*;
use zmesh_mesh::rights::guard::PolicyGuard;
use zmesh_mesh::rights::permissions::Principal;
use zmesh_mesh::{HandlerError, Mesh};
use zmesh_protocol::access::{Cause, Denied, Identity, Rights, Verb};
use zmesh_protocol::replica::ack::{self, Applied};
use zmesh_protocol::replica::copy::CopyQuery;
use zmesh_protocol::replica::operation::{OperationKind, split_followers};
use zmesh_protocol::replica::submission::{self, Outcome};
use zmesh_protocol::replica::{merged, owner};
use zmesh_replica::__private::{Enforcer, inspection};
use zmesh_replica::{Checked, Inspection, Inspector};
use zmesh_transport::keys::Role;

/// The checks of one replicated service.
#[derive(Debug)]
pub(crate) struct AccessCheck {
    name: &'static str,
    guard: Arc<PolicyGuard>,
    /// Without one, every operation needs the right to call the service.
    inspector: Option<&'static dyn Inspector>,
}

/// Who asks for an operation.
#[derive(Clone, Debug)]
pub(crate) enum Asker {
    /// A handle of this node, with whomever it acts for.
    Local,
    Remote(Principal),
}

/// An operation that may run.
#[derive(Debug)]
pub(crate) struct Admitted {
    pub(crate) bytes: Bytes,
    /// The caller's rights, if the response has to be [reviewed](AccessCheck::review).
    pub(crate) review: Option<Rights>,
}

/// What a replica does with an operation that it has checked.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Purpose {
    /// It forwards the operation, or is running it already.
    Verify,
    Run,
}

impl Asker {
    /// Returns a handle whose requests are checked under the asker's identity.
    pub(crate) fn forwarding(&self, node: &Mesh) -> Mesh {
        match self {
            Self::Remote(sender) if is_client(sender) => node.on_behalf_of_sender(sender),
            Self::Local | Self::Remote(_) => node.clone(),
        }
    }

    /// Whether a change of the policy can affect the asker.
    pub(crate) fn is_named(&self, node: &Mesh) -> bool {
        match self {
            Self::Local => node.acts_for().is_some(),
            Self::Remote(sender) => sender.identity().is_some(),
        }
    }

    /// The same asker, with the rights that it has now.
    pub(crate) fn current(&self, node: &Mesh) -> Self {
        match self {
            Self::Local => Self::Local,
            Self::Remote(sender) => Self::Remote(node.resolve(sender)),
        }
    }
}

impl AccessCheck {
    pub(crate) fn new(
        name: &'static str,
        guard: Arc<PolicyGuard>,
        inspector: Option<&'static dyn Inspector>,
    ) -> Self {
        Self { name, guard, inspector }
    }

    /// Checks an operation in its wire format, and records a denial.
    pub(crate) fn admit(
        &self,
        node: &Mesh,
        asker: &Asker,
        operation: OperationKind,
        bytes: Bytes,
        purpose: Purpose,
    ) -> Result<Admitted, HandlerError> {
        match (asker, node.behalf()) {
            (Asker::Remote(sender), _) => self.admit_sender(sender, operation, bytes, purpose),
            (Asker::Local, None) => Ok(Admitted { bytes, review: None }),
            (Asker::Local, Some(identity)) => {
                let rights = node.own_rights().of(node.acts_for());
                let client = Some(identity).filter(|identity| !identity.is_admin());
                self.admit_as(&rights, client, operation, bytes, purpose)
            }
        }
    }

    /// Like [`admit`](Self::admit), for a request from the mesh.
    #[inline]
    pub(crate) fn admit_sender(
        &self,
        sender: &Principal,
        operation: OperationKind,
        bytes: Bytes,
        purpose: Purpose,
    ) -> Result<Admitted, HandlerError> {
        let client = sender.identity().filter(|_| is_client(sender));
        self.admit_as(sender.rights(), client, operation, bytes, purpose)
    }

    /// Records the denials that only the state machine could decide.
    pub(crate) fn review(
        &self,
        rights: Option<&Rights>,
        applied: Applied,
    ) -> Result<Applied, HandlerError> {
        let Some((rights, inspector)) = rights.zip(self.inspector) else { return Ok(applied) };
        let inspection = inspection(rights, self, false);
        let review = |outcome: &Bytes| match Outcome::decode(outcome) {
            Some(Outcome::Done { response, .. }) => inspector.review(&inspection, &response),
            Some(Outcome::Refused(_)) | None => Ok(()),
        };
        match merged::map(&applied.response, |it| review(&it).map_or(Bytes::new(), |()| it)) {
            Some(response) => Ok(Applied { response, ..applied }),
            None => review(&applied.response).map(|()| applied).map_err(|it| self.refuse(&it)),
        }
    }

    /// `client` is the caller, unless it is an administrator.
    #[inline]
    fn admit_as(
        &self,
        rights: &Rights,
        client: Option<&Identity>,
        operation: OperationKind,
        bytes: Bytes,
        purpose: Purpose,
    ) -> Result<Admitted, HandlerError> {
        if let Some(client) = client.filter(|_| operation == OperationKind::Command) {
            self.check_reserved(client, &bytes).map_err(|denied| self.refuse(&denied))?;
        }
        if rights.allows_every_topic() {
            return Ok(Admitted { bytes, review: None });
        }
        let mut inspection = inspection(rights, self, purpose == Purpose::Run);
        let admitted = self.inspect(&mut inspection, operation, bytes);
        let charged = admitted.and_then(|admitted| inspection.charge().map(|()| admitted));
        charged.map_err(|denied| self.refuse(&denied))
    }

    fn check_reserved(&self, client: &Identity, bytes: &Bytes) -> Result<(), Denied> {
        let command = ack::split(bytes.clone()).and_then(|(_, it)| submission::command_of(&it));
        match self.inspector.zip(command).and_then(|(it, command)| it.reserved(&command)) {
            Some(what) => {
                Err(Denied::new(client.clone(), Verb::Write, what.as_bytes(), Cause::Reserved))
            }
            None => Ok(()),
        }
    }

    fn inspect(
        &self,
        inspection: &mut Inspection<'_>,
        operation: OperationKind,
        bytes: Bytes,
    ) -> Result<Admitted, Denied> {
        let bytes = match operation {
            OperationKind::Command => return self.inspect_submissions(inspection, bytes),
            _ if inspection.rights().is_unrestricted() => bytes,
            OperationKind::Inquire => owner::attach_to_inquiry(inspection.owner(), &bytes),
            OperationKind::Member(_) => {
                inspection.require_administrator(Verb::Manage, "the members")?;
                bytes
            }
            OperationKind::ParallelQuery => {
                let query = split_followers(bytes.clone()).unwrap_or_default().1;
                let followers = &bytes[..bytes.len() - query.len()];
                let replaced = self.inspect_query(inspection, &query)?;
                replaced.map_or_else(|| bytes.clone(), |it| [followers, &it].concat().into())
            }
            OperationKind::Query | OperationKind::Wait => {
                self.inspect_query(inspection, &bytes)?.unwrap_or(bytes)
            }
        };
        Ok(Admitted { bytes, review: None })
    }

    fn inspect_query(&self, inspection: &mut Inspection<'_>, query: &Bytes) -> Checked {
        match self.inspector {
            // It has what the keys of other mirrors have.
            Some(_) if CopyQuery::of(query) == Some(CopyQuery::State {}) => {
                inspection.require(Verb::Read, b"_mirror/").map(|()| None)
            }
            Some(inspector) => inspector.query(inspection, query),
            None => inspection.require(Verb::Call, self.name.as_bytes()).map(|()| None),
        }
    }

    fn inspect_command(&self, inspection: &mut Inspection<'_>, command: &Bytes) -> Checked {
        match self.inspector {
            Some(inspector) => inspector.command(inspection, command),
            None => inspection.require(Verb::Call, self.name.as_bytes()).map(|()| None),
        }
    }

    /// Checks a submission, or each of those that are merged. One that is denied is left out, so that
    /// its client sends it alone and learns why.
    fn inspect_submissions(
        &self,
        inspection: &mut Inspection<'_>,
        bytes: Bytes,
    ) -> Result<Admitted, Denied> {
        let mut review = None;
        let merged = merged::map(&bytes, |part| {
            let admitted = self.inspect_submission(inspection, part);
            let admitted = admitted.and_then(|it| inspection.charge().map(|()| it));
            inspection.discard();
            admitted.map_or(Bytes::new(), |it| {
                review = it.review.or_else(|| review.take());
                it.bytes
            })
        });
        match merged {
            Some(bytes) => Ok(Admitted { bytes, review }),
            None => self.inspect_submission(inspection, bytes),
        }
    }

    fn inspect_submission(
        &self,
        inspection: &mut Inspection<'_>,
        bytes: Bytes,
    ) -> Result<Admitted, Denied> {
        let submission = ack::split(bytes.clone()).unwrap_or_default().1;
        if !submission::is_of_client(&submission) {
            inspection.require_administrator(Verb::Manage, "the replicas")?;
        }
        let (command, replaced) = match submission::command_of(&submission) {
            Some(command) => (command.len(), self.inspect_command(inspection, &command)?),
            // A session changes no data, but it can displace those of others.
            None => (0, self.inspect_session(inspection).map(|()| None)?),
        };
        let owner = inspection.owner();
        if owner == 0 {
            return Ok(Admitted { bytes, review: None });
        }
        // The command is the last field of a submission.
        let acks = &bytes[..bytes.len() - submission.len()];
        let (head, command) = submission.split_at(submission.len() - command);
        let parts = [acks, &owner::prefix(owner), head, replaced.as_deref().unwrap_or(command)];
        let review = replaced.is_some().then(|| inspection.rights().clone());
        Ok(Admitted { bytes: parts.concat().into(), review })
    }

    /// Requires that the caller could use a session for something.
    fn inspect_session(&self, inspection: &mut Inspection<'_>) -> Result<(), Denied> {
        if self.inspector.is_none() {
            return inspection.require(Verb::Call, self.name.as_bytes());
        }
        let verbs = [Verb::Write, Verb::Read, Verb::Append, Verb::Consume, Verb::Manage];
        let held = verbs.into_iter().find(|it| inspection.rights().overlaps_range(*it, b"", b""));
        inspection.require_some(held.unwrap_or(Verb::Write), b"", b"")
    }

    #[cold]
    fn refuse(&self, denied: &Denied) -> HandlerError {
        // The meter has recorded its own denial.
        if denied.cause != Cause::Rate {
            self.guard.denied(denied);
        }
        HandlerError::new(denied.code(), denied.to_string())
    }
}

impl Enforcer for AccessCheck {
    fn charge(&self, rights: &Rights, uses: &[(Verb, Bytes)]) -> Result<(), Denied> {
        self.guard.charge(rights, uses)
    }

    fn denied(&self, denied: &Denied) {
        self.guard.denied(denied);
    }
}

fn is_client(sender: &Principal) -> bool {
    matches!(sender.role(), Role::Client | Role::Revoked)
}
