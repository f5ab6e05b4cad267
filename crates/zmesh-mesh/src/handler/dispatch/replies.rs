//! Shell: Passes the outcome of a handler to the core.

use zmesh_base::{RequestId, Time};

use crate::core::Core;
use crate::handler::Outcome;
use crate::message::ReplyTo;
use crate::shared::{Shared, Ticket};

pub(super) fn finish(shared: &Shared, reply_to: ReplyTo, outcome: Outcome) {
    shared.send(|core, now| reply(core, now, reply_to, outcome));
}

pub(super) fn reply(core: &mut Core<Ticket>, now: Time, to: ReplyTo, outcome: Outcome) {
    match (to.request, outcome) {
        (RequestId::NONE, Ok(_)) => {}
        (RequestId::NONE, Err(error)) => core.tick_failed(now, to.route, &error),
        (_, Ok((format, payload))) => core.reply(now, to, format, &payload),
        (request, Err(error)) => {
            core.reply_error(now, to.route, request, error.code, &error.message);
        }
    }
}
