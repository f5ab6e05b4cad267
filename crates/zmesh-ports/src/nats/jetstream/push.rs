//! The pace of a push consumer at one port: flow control, the rate limit, and heartbeats.
//!
//! Pure: time enters as `now`.

use std::time::Duration;

use super::consumer_config::ConsumerConfig;
use super::times;
use crate::time::{Time, earliest};

/// The most that is sent beyond what the client has confirmed. It is asked at half of that.
const WINDOW_BYTES: u64 = 2 << 20;
/// The number of portions in which the bytes of a second are sent under a rate limit.
const PORTIONS: u64 = 10;

#[derive(Debug)]
pub(super) struct PushPace {
    /// The bytes sent and confirmed so far.
    sent: u64,
    confirmed: u64,
    /// The value of `sent` at the unanswered flow control request, which also identifies it.
    pub(super) asked: Option<u64>,
    /// When the rate limit allows the next message.
    resumes: Time,
    last_sent: Time,
    /// The number of the last delivery that was sent, and of the last other one that was reported.
    pub(super) delivered: u64,
    reported: u64,
}

impl PushPace {
    pub(super) fn new(now: Time) -> Self {
        Self {
            sent: 0,
            confirmed: 0,
            asked: None,
            resumes: now,
            last_sent: now,
            delivered: 0,
            reported: 0,
        }
    }

    /// Counts a delivered message of this size.
    pub(super) fn count(&mut self, config: &ConsumerConfig, bytes: usize, now: Time) {
        self.sent += bytes as u64;
        self.last_sent = now;
        if let Some(micros) = (bytes as u64 * 8_000_000).checked_div(config.rate_limit_bps) {
            self.resumes = self.resumes.max(now) + Duration::from_micros(micros);
        }
    }

    /// Returns the flow control request that is to be sent now.
    pub(super) fn take_request(&mut self, config: &ConsumerConfig) -> Option<u64> {
        let is_due = config.flow_control
            && self.asked.is_none()
            && self.sent - self.confirmed > WINDOW_BYTES / 2;
        is_due.then(|| *self.asked.insert(self.sent))
    }

    pub(super) fn confirm(&mut self, request: u64) {
        self.confirmed = self.asked.take_if(|it| *it == request).unwrap_or(self.confirmed);
    }

    /// Returns whether a heartbeat is to be sent now, for a consumer with so many `deliveries`.
    ///
    /// The last ones may have been lost with an earlier connection. Most clients of an ordered consumer
    /// see that in a heartbeat, but nats.js replaces it only when those stop. So it gets just one.
    pub(super) fn take_heartbeat(
        &mut self,
        config: &ConsumerConfig,
        deliveries: u64,
        now: Time,
    ) -> bool {
        let is_due = self.next_heartbeat(config).is_some_and(|it| it <= now);
        if is_due {
            self.last_sent = now;
        }
        if config.is_watcher() && config.max_deliver == 1 && self.delivered < deliveries {
            return std::mem::replace(&mut self.reported, deliveries) < deliveries;
        }
        is_due
    }

    /// The bytes that may be sent now.
    pub(super) fn allowance(&self, config: &ConsumerConfig, now: Time) -> u64 {
        let unconfirmed = if config.flow_control { self.sent - self.confirmed } else { 0 };
        let window = WINDOW_BYTES.saturating_sub(unconfirmed);
        match config.rate_limit_bps {
            0 => window,
            _ if now < self.resumes => 0,
            bits => window.min(bits.div_ceil(8 * PORTIONS)),
        }
    }

    pub(super) fn deadline(&self, config: &ConsumerConfig, now: Time) -> Option<Time> {
        earliest(self.next_heartbeat(config), Some(self.resumes).filter(|it| *it > now))
    }

    fn next_heartbeat(&self, config: &ConsumerConfig) -> Option<Time> {
        times::duration(config.idle_heartbeat).map(|it| self.last_sent + it)
    }
}
