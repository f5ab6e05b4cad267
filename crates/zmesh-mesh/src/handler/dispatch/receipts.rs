//! Shell: Acknowledges flow-controlled ticks when their handlers have started.
//!
//! The ticks that start in one run share a reply. One that has to wait is acknowledged on its own,
//! so that its sender follows a slow handler step by step.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use zmesh_base::error::ErrorCode;
use zmesh_base::{RequestId, Time};
use zmesh_protocol::payload::Format;
use zmesh_transport::transport::Route;

use super::replies::finish;
use crate::core::Core;
use crate::error::HandlerError;
use crate::message::ReplyTo;
use crate::shared::{Shared, Ticket};

/// How many replies are searched for one that a tick can share. Some senders never repeat an id.
const SEARCHED_MAX: usize = 32;

/// The acknowledgement of one tick.
#[derive(Clone)]
pub(super) enum Receipt {
    /// Whoever starts the only handler adds it to their [`Receipts`].
    Due(RequestId),
    /// It is sent when its last job starts or is discarded.
    Guarded(Arc<ReceiptGuard>),
}

impl Receipt {
    /// Makes the acknowledgement independent of who drops it.
    pub(super) fn guard(&mut self, shared: &Arc<Shared>, route: Route) {
        if let Self::Due(id) = *self {
            let reply_to = reply_to(route, id);
            let shared = Arc::clone(shared);
            *self = Self::Guarded(Arc::new(ReceiptGuard {
                shared,
                reply_to,
                is_dropped: false.into(),
            }));
        }
    }

    /// Records that the tick was dropped for lack of space. The receipt must be guarded.
    pub(super) fn refuse(&self) {
        if let Self::Guarded(guard) = self {
            guard.is_dropped.store(true, Ordering::Relaxed);
        }
    }
}

/// Acknowledges a tick when it is dropped.
pub(super) struct ReceiptGuard {
    shared: Arc<Shared>,
    reply_to: ReplyTo,
    is_dropped: AtomicBool,
}

impl Drop for ReceiptGuard {
    fn drop(&mut self) {
        let outcome = if self.is_dropped.load(Ordering::Relaxed) {
            Err(HandlerError::new(ErrorCode::Busy, "the handler queue is full"))
        } else {
            Ok((Format::Raw, Bytes::new()))
        };
        finish(&self.shared, self.reply_to, outcome);
    }
}

/// The acknowledgements that wait for the end of a run, each with its number of ticks.
#[derive(Default)]
pub(super) struct Receipts(Vec<(ReplyTo, u32)>);

impl Receipts {
    #[inline]
    pub(super) fn add(&mut self, route: Route, receipt: Option<RequestId>) {
        let Some(id) = receipt else { return };
        let mut recent = self.0.iter_mut().rev().take(SEARCHED_MAX);
        match recent.find(|(other, _)| other.request == id && other.route == route) {
            Some((_, ticks)) => *ticks += 1,
            None => self.0.push((reply_to(route, id), 1)),
        }
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn send(&mut self, core: &mut Core<Ticket>, now: Time) {
        for (to, ticks) in self.0.drain(..) {
            let payload = match ticks {
                1 => Bytes::new(),
                ticks => Bytes::copy_from_slice(&ticks.to_le_bytes()),
            };
            core.reply(now, to, Format::Raw, &payload);
        }
    }
}

fn reply_to(route: Route, request: RequestId) -> ReplyTo {
    ReplyTo { route, request, system: true, is_paced: false }
}
