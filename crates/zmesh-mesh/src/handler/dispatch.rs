//! Shell: Dispatches messages to handlers, as their [queues](super::queue) permit.
//!
//! A handler's future is polled once when its message arrives, and becomes a task only if it has to
//! wait. Most handlers complete immediately, and so need no task. A handler that panics fails only
//! its own request. On a multi-thread runtime, the first poll of an application handler happens in
//! a [runner] and not in the driver.

mod addressed;
mod dropped_ticks;
mod handoff;
mod job;
mod receipts;
mod replies;
mod runner;
mod starting;
mod waiting;

use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use zmesh_base::error::ErrorCode;
use zmesh_base::{RequestId, SmallSet, Time};
use zmesh_protocol::access::{self, Policy};
use zmesh_protocol::pattern::Verb;
use zmesh_protocol::payload::Format;
use zmesh_protocol::subject::Subject;
use zmesh_transport::keys::Role;

use self::dropped_ticks::DROPPED_SUBJECT;
use self::job::{Callee, HandlerJob};
use self::receipts::Receipt;
use self::replies::finish;
use self::starting::Starter;
use super::matching::HandlerId;
use super::registry::{Handler, Order};
use super::shortcut::{self, Finish, Shortcut};
use super::{Call, Origin, Outcome};
use crate::core::Core;
use crate::error::HandlerError;
use crate::mesh::Mesh;
use crate::message::flow_control::FLOW_CONTROL_SUBJECT;
use crate::message::{CALL_SUBJECT, CANCEL_SUBJECT, FLOW_CONTROL_PREFIX, Inbound, ReplyTo};
use crate::rights::permissions::Principal;
use crate::rights::permissions::cache::{CacheSlot, CheckCache};
use crate::shared::{Shared, Ticket};
use crate::trace::Span;

/// For how many subjects a tick without a handler is logged.
const UNHANDLED_SUBJECTS_MAX: usize = 256;

/// Routes incoming messages to handlers and collects their outcomes.
pub(crate) struct Dispatcher {
    shared: Arc<Shared>,
    /// The weak handle that handlers get.
    node: Mesh,
    /// That of the last call.
    origin: Option<Arc<Origin>>,
    finish: Finish,
    /// The policy for the handlers that serve on behalf of others.
    pub(crate) policy: Arc<Policy>,
    starter: Starter,
    /// The subjects that senders were found to have the right to call.
    allowed: CheckCache<Principal>,
    /// The handlers of the last message of this turn, which the next one probably has too.
    found: Vec<Found>,
    /// The look-up that has found them, unless the policy has a say in its result.
    looked_up: Option<LookUp>,
    /// Reused for the handlers that differ from those.
    fresh: Vec<Found>,
    /// The subjects of the ticks without a handler that were logged.
    unhandled: SmallSet<Box<str>>,
}

/// A look-up of handlers, and the highest role that one of them needs.
struct LookUp {
    revision: u64,
    verb: Verb,
    subject: Subject,
    needs: Option<Role>,
}

/// A handler of a message.
struct Found {
    id: HandlerId,
    callee: Callee,
    shortcut: Option<Shortcut>,
    order: Order,
}

impl Dispatcher {
    pub(crate) fn new(node: Mesh, has_workers: bool) -> Self {
        let shared = Arc::clone(&node.handle.shared);
        let of_node = Arc::clone(&shared);
        Self {
            starter: Starter::new(Arc::clone(&shared), has_workers),
            shared,
            node,
            origin: None,
            finish: Arc::new(move |to, outcome| finish(&of_node, to, outcome)),
            policy: Arc::default(),
            allowed: CheckCache::default(),
            found: Vec::new(),
            looked_up: None,
            fresh: Vec::new(),
            unhandled: SmallSet::new(),
        }
    }

    /// False if the runners have to catch up before more messages are delivered.
    #[inline]
    pub(crate) fn has_capacity(&self) -> bool {
        self.starter.has_capacity()
    }

    /// Ready when the dispatcher [has capacity](Self::has_capacity).
    pub(crate) fn poll_capacity(&self, cx: &Context<'_>) -> Poll<()> {
        self.starter.poll_capacity(cx)
    }

    /// Passes the messages that were delivered so far to their runners. Each turn ends with this,
    /// so that no handler is kept after its removal.
    pub(crate) fn hand_off(&mut self) {
        self.starter.hand_off();
        self.found.clear();
        self.looked_up = None;
    }

    /// Runs the handlers of one message.
    #[inline(always)]
    pub(crate) fn deliver(&mut self, mut delivery: Inbound) {
        let mut receipt = None;
        if let Some(subject) = flow_controlled_subject(&delivery) {
            receipt = Some(std::mem::replace(&mut delivery.request, RequestId::NONE));
            delivery.subject = subject;
            delivery.deadline = None;
        }
        let verb = if delivery.request == RequestId::NONE { Verb::Tick } else { Verb::Request };
        if verb == Verb::Request && delivery.subject.as_bytes() == CALL_SUBJECT.as_bytes() {
            return self.deliver_addressed(delivery);
        }
        if !self.find_handlers(verb, &delivery) {
            return self.starter.answers.receipts.add(delivery.route, receipt);
        }
        let call = Call::new(&self.node, &mut self.origin, verb, delivery);
        let mut job = HandlerJob { call, receipt: receipt.map(Receipt::Due) };
        // The last handler, usually the only one, gets the message itself. The others get clones.
        if self.found.len() > 1 {
            self.submit_clones(&mut job);
        }
        let last = self.found.last().expect("the message has a handler");
        self.starter.submit(last.order, &last.callee, job);
    }

    #[inline(never)]
    fn submit_clones(&mut self, job: &mut HandlerJob) {
        job.guard_receipt(&self.shared);
        for Found { callee, order, .. } in &self.found[..self.found.len() - 1] {
            let clone = HandlerJob { call: job.call.clone(), receipt: job.receipt.clone() };
            self.starter.submit(*order, callee, clone);
        }
    }

    /// Puts the handlers for a message into `found`. Returns false if the message has been dealt
    /// with instead.
    fn find_handlers(&mut self, verb: Verb, delivery: &Inbound) -> bool {
        let Inbound { peer, sender, subject, .. } = delivery;
        if subject.is_system() {
            if self.handle_control(delivery) {
                return false;
            }
        } else if verb == Verb::Request && self.shared.refuses(peer) {
            self.refuse(delivery, HandlerError::draining());
            return false;
        } else if let Err(error) = self.admit(sender, subject) {
            // Before the lookup, so that the error does not reveal which subjects are served.
            self.refuse(delivery, error);
            return false;
        }
        if self.look_up(verb, subject).is_some_and(|needs| needs > sender.role()) {
            self.refuse(delivery, self.role_error(delivery));
            return false;
        }
        let Some(last) = self.found.last() else {
            self.unhandled(delivery);
            return false;
        };
        let shortcut = last.shortcut.as_ref().filter(|_| !Span::is_wanted(&delivery.headers));
        !shortcut.is_some_and(|shortcut| shortcut::offer(shortcut, &self.finish, delivery))
    }

    /// Answers a request with an outcome that no handler of this node has produced.
    pub(crate) fn answer_with(&mut self, to: ReplyTo, outcome: Outcome) {
        self.starter.answers.outcomes.push((to, outcome));
    }

    /// Answers with an error, unless the message is a tick.
    #[cold]
    fn refuse(&mut self, delivery: &Inbound, error: HandlerError) {
        if delivery.request != RequestId::NONE {
            self.answer_with(delivery.reply_to(), Err(error));
        }
    }

    /// Handles cancellations, drop reports and flow-control probes. Returns false for any other
    /// message.
    fn handle_control(&mut self, delivery: &Inbound) -> bool {
        match delivery.subject.as_str() {
            CANCEL_SUBJECT => {
                if let Ok(id) = <[u8; 8]>::try_from(&delivery.payload[..]) {
                    let request = RequestId(u64::from_le_bytes(id));
                    // The request may be in the batch that no runner has yet.
                    self.starter.hand_off();
                    self.shared.unfinished.cancel(delivery.route, request);
                }
            }
            DROPPED_SUBJECT => {
                if let Some(event) =
                    dropped_ticks::decode_report(delivery.peer.clone(), &delivery.payload)
                {
                    drop(self.shared.events.send(event));
                }
            }
            FLOW_CONTROL_SUBJECT if delivery.request != RequestId::NONE => {
                self.answer_with(delivery.reply_to(), Ok((Format::Raw, Bytes::new())));
            }
            _ => return false,
        }
        true
    }

    /// Checks that a sender may call a subject, and charges its rate quota.
    #[inline]
    fn admit(&mut self, sender: &Principal, subject: &Subject) -> Result<(), HandlerError> {
        let guard = &self.shared.guard;
        let rights = sender.rights();
        let subject = subject.as_bytes();
        let charge = || Ok(guard.charge(rights, &[(access::Verb::Call, subject)])?);
        if rights.is_unrestricted() {
            return charge();
        }
        let slot = CacheSlot::of(&sender.address().to_le_bytes(), subject);
        if self.allowed.contains(slot, subject, |cached| cached.address() == sender.address()) {
            return charge();
        }
        guard.admit(rights, access::Verb::Call, subject)?;
        self.allowed.insert(slot, subject).clone_from(sender);
        Ok(())
    }

    /// Puts the handlers of a subject into `found`, and returns the highest role that one needs.
    fn look_up(&mut self, verb: Verb, subject: &Subject) -> Option<Role> {
        let registry = self.shared.registry.read();
        let revision = registry.revision;
        if let Some(last) = &self.looked_up
            && (last.revision, last.verb, &last.subject) == (revision, verb, subject)
        {
            return last.needs;
        }
        // Application middleware must not delay or reorder system handlers.
        let (table, middleware) = if subject.is_system() {
            (&registry.system, None)
        } else {
            (&registry.handlers, Some(&registry.middleware).filter(|all| !all.is_empty()))
        };
        let mut needs = None;
        let mut same = 0;
        let mut is_lasting = true;
        table.for_each_match(verb, subject.as_str(), |id, handler| {
            is_lasting &= handler.behalf.is_none();
            if !may_serve(&self.shared, &self.policy, handler, subject.as_str()) {
                return;
            }
            needs = needs.max(Some(handler.needs));
            let is_same = |it: &Found| it.id == id && it.callee.is(&handler.call, middleware);
            if self.fresh.is_empty() && self.found.get(same).is_some_and(is_same) {
                same += 1;
                return;
            }
            let Handler { call, shortcut, order, .. } = handler;
            let callee = Callee { handler: Arc::clone(call), middleware: middleware.cloned() };
            self.fresh.push(Found { id, callee, shortcut: shortcut.clone(), order: *order });
        });
        // A handler is dropped after the lock, since it may own registrations.
        drop(registry);
        if same < self.found.len() || !self.fresh.is_empty() {
            self.found.truncate(same);
            self.found.append(&mut self.fresh);
        }
        self.looked_up =
            is_lasting.then(|| LookUp { revision, verb, subject: subject.clone(), needs });
        needs
    }

    #[cold]
    fn unhandled(&mut self, delivery: &Inbound) {
        if delivery.request == RequestId::NONE {
            let Inbound { peer, subject, .. } = delivery;
            if !subject.is_system()
                && self.unhandled.len() < UNHANDLED_SUBJECTS_MAX
                && self.unhandled.insert(subject.as_str().into())
            {
                tracing::warn!(%subject, %peer, "dropped a tick that has no handler; further ones are only counted");
            }
            return self.shared.with(|core, _| core.counters_mut().unhandled_ticks += 1);
        }
        let message = format!("no handler for {}", delivery.subject);
        self.refuse(delivery, HandlerError::new(ErrorCode::NoHandler, message));
    }

    /// Counts a message that its sender's role does not permit.
    #[cold]
    fn role_error(&self, Inbound { peer, sender, subject, .. }: &Inbound) -> HandlerError {
        let role = sender.role();
        let subject = subject.as_str();
        tracing::debug!(%peer, %role, subject, "refused a message that the sender's role does not permit");
        self.shared.with(|core, _| core.counters_mut().reject("role"));
        HandlerError::refused(format!("a key with the role {role} may not call {subject}"))
    }

    pub(crate) fn has_answers(&self) -> bool {
        !self.starter.answers.is_empty()
    }

    /// Passes the outcomes of handlers that completed immediately to the core.
    pub(crate) fn answer(&mut self, core: &mut Core<Ticket>, now: Time) {
        self.starter.answers.send(core, now);
    }
}

/// Whether a handler that serves on behalf of others still may.
#[inline]
fn may_serve(shared: &Shared, policy: &Arc<Policy>, handler: &Handler, subject: &str) -> bool {
    let Some(behalf) = &handler.behalf else { return true };
    let checked = behalf.rights(policy).check(access::Verb::Serve, subject);
    checked.inspect_err(|denied| shared.guard.denied(denied)).is_ok()
}

/// The original subject of a flow-controlled tick, which arrives as a request with a system prefix
/// on its subject.
#[inline]
fn flow_controlled_subject(delivery: &Inbound) -> Option<Subject> {
    if delivery.request == RequestId::NONE {
        return None;
    }
    let subject = delivery.subject.after(FLOW_CONTROL_PREFIX)?;
    // Only the application sends such ticks, so the prefix must not lead to a system handler.
    if subject.is_system() { None } else { Some(subject) }
}
