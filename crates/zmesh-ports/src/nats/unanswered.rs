//! Estimates whether a client has requests in flight, so that a stopping port can wait for them.
//!
//! NATS does not tie a reply to its request, and a request may get any number of replies. So every
//! message to an inbox counts as one reply, and the count is forgotten when requests have ceased.
//!
//! Pure: time enters as `now`.

use std::time::Duration;

use super::decoder::Message;
use super::inboxes::is_inbox;
use crate::time::Time;

/// The time after the latest request at which no reply is expected any more.
const EXPIRY: Duration = Duration::from_secs(60);

/// The unanswered requests in one direction of a connection.
#[derive(Debug, Default)]
struct UnansweredCount {
    requests: u32,
    until: Time,
}

/// The requests that a client has sent, and those that it has received.
#[derive(Debug, Default)]
pub(super) struct Unanswered {
    sent: UnansweredCount,
    received: UnansweredCount,
}

impl Unanswered {
    /// Records a message from the client.
    pub(super) fn sent(&mut self, message: &Message<'_>, now: impl FnOnce() -> Time) {
        record(message, &mut self.sent, &mut self.received, now);
    }

    /// Records a message for the client.
    pub(super) fn received(&mut self, message: &Message<'_>, now: impl FnOnce() -> Time) {
        record(message, &mut self.received, &mut self.sent, now);
    }

    pub(super) fn is_empty(&self, now: Time) -> bool {
        self.sent.at(now) == 0 && self.received.at(now) == 0
    }
}

impl UnansweredCount {
    fn at(&self, now: Time) -> u32 {
        if now < self.until { self.requests } else { 0 }
    }
}

fn record(
    message: &Message<'_>,
    own: &mut UnansweredCount,
    opposite: &mut UnansweredCount,
    now: impl FnOnce() -> Time,
) {
    if !message.reply.is_empty() {
        let now = now();
        *own = UnansweredCount { requests: own.at(now).saturating_add(1), until: now + EXPIRY };
    }
    if is_inbox(message.subject) {
        opposite.requests = opposite.requests.saturating_sub(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_is_in_flight_until_its_reply_or_its_expiry() {
        let mut unanswered = Unanswered::default();
        let now = Time::default();
        let request = Message { subject: b"a", reply: b"_INBOX.a", ..Message::default() };
        let reply = Message { subject: request.reply, ..Message::default() };
        unanswered.sent(&request, || now);
        unanswered.received(&request, || now);
        (0..2).for_each(|_| unanswered.received(&reply, || now));
        assert!(!unanswered.is_empty(now) && unanswered.is_empty(now + EXPIRY));
        unanswered.sent(&reply, || now);
        assert!(unanswered.is_empty(now));
    }
}
