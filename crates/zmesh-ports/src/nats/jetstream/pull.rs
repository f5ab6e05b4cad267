//! A pull request: what it still wants, and the status with which it ends.
//!
//! Pure: time enters as `now`. A status is a header block.

use std::time::Duration;

use super::consumer_config::ConsumerConfig;
use super::stored::status;
use super::times;
use crate::time::{Time, earliest};

#[derive(Debug, Default, serde::Deserialize)]
#[serde(default)]
struct PullFields {
    batch: Option<i64>,
    expires: Option<i64>,
    max_bytes: Option<i64>,
    no_wait: Option<bool>,
    idle_heartbeat: Option<i64>,
    min_pending: Option<i64>,
    min_ack_pending: Option<i64>,
    priority: Option<i64>,
    id: Option<String>,
}

#[derive(Debug)]
pub(super) struct PullRequest {
    /// What remains to be delivered.
    pub(super) messages: u64,
    pub(super) bytes: Option<u64>,
    pub(super) has_received: bool,
    pub(super) no_wait: bool,
    began: Time,
    lifetime: Option<Duration>,
    heartbeat: Option<Duration>,
    last_heartbeat: Time,
}

impl PullRequest {
    /// Parses a request: JSON, a number of messages, or nothing for one message.
    pub(super) fn parse(text: &[u8], now: Time) -> Result<Self, Vec<u8>> {
        let bad = |cause: &str| status(400, &format!("Bad Request - {cause}"), &[]);
        let fields = if text.trim_ascii().starts_with(b"{") {
            serde_json::from_slice(text).map_err(|_| bad("invalid JSON"))?
        } else {
            PullFields { batch: serde_json::from_slice(text).ok(), ..PullFields::default() }
        };
        let positive = |it: Option<i64>| it.filter(|it| *it > 0).map(i64::unsigned_abs);
        if positive(fields.idle_heartbeat) > positive(fields.expires).map(|it| it / 2) {
            return Err(bad("heartbeat value too large"));
        }
        if positive(fields.min_pending.max(fields.min_ack_pending).max(fields.priority)).is_some()
            || fields.id.is_some_and(|it| !it.is_empty())
        {
            return Err(bad("zmesh does not support priority groups"));
        }
        Ok(Self {
            messages: positive(fields.batch).unwrap_or(1),
            bytes: positive(fields.max_bytes),
            has_received: false,
            no_wait: fields.no_wait.unwrap_or(false),
            began: now,
            lifetime: fields
                .expires
                .filter(|it| *it != 0)
                .map(|it| Duration::from_nanos(it.max(0).unsigned_abs())),
            heartbeat: fields.idle_heartbeat.and_then(times::duration),
            last_heartbeat: now,
        })
    }

    /// Counts a delivered message of this size.
    pub(super) fn receive(&mut self, bytes: usize, now: Time) {
        self.messages = self.messages.saturating_sub(1);
        self.bytes = self.bytes.map(|it| it.saturating_sub(bytes as u64));
        self.has_received = true;
        self.last_heartbeat = now;
    }

    pub(super) fn needs_heartbeat(&self, now: Time) -> bool {
        self.heartbeat.is_some_and(|it| self.last_heartbeat + it <= now)
    }

    /// Returns whether a heartbeat is to be sent now.
    pub(super) fn take_heartbeat(&mut self, now: Time) -> bool {
        let is_due = self.needs_heartbeat(now);
        if is_due {
            self.last_heartbeat = now;
        }
        is_due
    }

    /// Returns the status for a request that a consumer's configuration does not allow.
    pub(super) fn refusal(&self, config: &ConsumerConfig) -> Option<Vec<u8>> {
        let exceeds = |value: u64, limit: i64| limit > 0 && value > limit.unsigned_abs();
        let description = if config.is_push() {
            "Consumer is push based".to_owned()
        } else if exceeds(self.messages, config.max_batch) {
            format!("Exceeded MaxRequestBatch of {}", config.max_batch)
        } else if let Some(limit) =
            times::duration(config.max_expires).filter(|it| self.lifetime > Some(*it))
        {
            format!("Exceeded MaxRequestExpires of {}", times::format_duration(limit))
        } else if exceeds(self.bytes?, config.max_bytes) {
            format!("Exceeded MaxRequestMaxBytes of {}", config.max_bytes)
        } else {
            return None;
        };
        Some(status(409, &description, &[]))
    }

    pub(super) fn has_heartbeats(&self) -> bool {
        self.heartbeat.is_some()
    }

    pub(super) fn has_room(&self, bytes: usize) -> bool {
        self.bytes.is_none_or(|left| bytes as u64 <= left)
    }

    pub(super) fn is_complete(&self) -> bool {
        self.messages == 0 || self.bytes == Some(0)
    }

    pub(super) fn is_expired(&self, now: Time) -> bool {
        self.lifetime.is_some_and(|it| self.began + it <= now)
    }

    /// Whether it ends when the consumer has nothing more to deliver.
    pub(super) fn ends_when_drained(&self) -> bool {
        self.no_wait && (self.lifetime.is_none() || self.has_received)
    }

    /// When it expires, or needs a heartbeat.
    pub(super) fn deadline(&self) -> Option<Time> {
        earliest(
            self.lifetime.map(|it| self.began + it),
            self.heartbeat.map(|it| self.last_heartbeat + it),
        )
    }

    /// Returns a final status with what remains, by which a client sizes its next request.
    pub(super) fn ending(&self, code: u16, description: &str) -> Vec<u8> {
        let bytes = self.bytes.unwrap_or(0);
        status(
            code,
            description,
            &[("Nats-Pending-Messages", &self.messages), ("Nats-Pending-Bytes", &bytes)],
        )
    }
}
