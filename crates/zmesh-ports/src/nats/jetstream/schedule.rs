//! Schedules: stored messages that produce other messages when they are due.
//!
//! Pure, except that it reads the database of time zones. Times are Unix milliseconds.

use std::time::Duration;

use super::error::{ApiError, ApiResult};
use super::stored::StreamMessage;
use super::times::{self, ApiTime};
use crate::kv::command::schedules::Timing;
use crate::kv::due_times::{DueTimes, time_zone};

pub(super) const PATTERN: &str = "Nats-Schedule";
pub(super) const NEXT: &str = "Nats-Schedule-Next";
pub(super) const ROLLUP: &str = "Nats-Schedule-Rollup";
pub(super) const SCHEDULER: &str = "Nats-Scheduler";
pub(super) const SOURCE: &str = "Nats-Schedule-Source";
pub(super) const TARGET: &str = "Nats-Schedule-Target";
pub(super) const TTL: &str = "Nats-Schedule-TTL";
const ZONE: &str = "Nats-Schedule-Time-Zone";

const INVALID: ApiError = ApiError::fixed(400, 10189, "message schedules pattern is invalid");

#[derive(Debug)]
pub(super) enum MessageSchedule {
    Once(u64),
    Repeating(DueTimes),
}

impl MessageSchedule {
    pub(super) fn of(message: &StreamMessage) -> ApiResult<Self> {
        let pattern = message.header(PATTERN).ok_or(INVALID)?;
        let zone = message.header(ZONE);
        ApiError::fixed(400, 10223, "message schedules time zone is invalid")
            .when(unknown_zone(message).is_some())?;
        let timing = match (pattern.split_once(' '), zone) {
            (Some(("@at", time)), None) => {
                let time = ApiTime::try_from(time.to_owned()).map_err(|_| INVALID)?;
                return Ok(Self::Once(time.unix_ms().max(1)));
            }
            (Some(("@every", interval)), None) => {
                let interval =
                    times::parse_duration(interval).filter(|it| *it >= Duration::from_secs(1));
                Timing::Every { millis: times::millis(interval.ok_or(INVALID)?) }
            }
            _ => Timing::Cron {
                expression: cron(pattern).ok_or(INVALID)?.to_owned(),
                zone: zone.unwrap_or("UTC").to_owned(),
            },
        };
        DueTimes::new(&timing).map(Self::Repeating).map_err(|_| INVALID)
    }

    pub(super) fn first(&self, now: u64) -> ApiResult<u64> {
        match self {
            Self::Once(time) => Ok(*time),
            Self::Repeating(times) => times.after(now).ok_or(INVALID),
        }
    }

    /// The due time after `due`. Those that were missed are skipped.
    pub(super) fn next(&self, due: u64, now: u64) -> Option<u64> {
        let Self::Repeating(times) = self else { return None };
        times.after(due).filter(|it| *it > now).or_else(|| times.after(now.max(due)))
    }
}

/// The time zone of a schedule, if this node does not know it.
pub(super) fn unknown_zone(message: &StreamMessage) -> Option<&str> {
    message.header(ZONE).filter(|it| time_zone(it).is_none())
}

/// Returns the message that a schedule produces from `content`.
pub(super) fn produce(
    schedule: &StreamMessage,
    mut content: StreamMessage,
    next: Option<u64>,
) -> Option<StreamMessage> {
    content.subject = schedule.header(TARGET)?.to_owned().into();
    content.remove_headers(|name| {
        name.starts_with(PATTERN)
            || name.starts_with("Nats-Expected-")
            || matches!(name, "Nats-Msg-Id" | "Nats-Rollup" | "Nats-TTL")
    });
    content.add_header(SCHEDULER, String::from_utf8_lossy(&schedule.subject));
    content.add_header(NEXT, next.map_or_else(|| "purge".to_owned(), times::format));
    for (from, to) in [(TTL, "Nats-TTL"), (ROLLUP, "Nats-Rollup")] {
        if let Some(value) = schedule.header(from) {
            content.add_header(to, value);
        }
    }
    Some(content)
}

/// Returns the six fields of a cron pattern.
fn cron(pattern: &str) -> Option<&str> {
    match pattern {
        "@hourly" => Some("0 0 * * * *"),
        "@daily" | "@midnight" => Some("0 0 0 * * *"),
        "@weekly" => Some("0 0 0 * * 0"),
        "@monthly" => Some("0 0 0 1 * *"),
        "@annually" | "@yearly" => Some("0 0 0 1 1 *"),
        _ => (pattern.split_whitespace().count() == 6).then_some(pattern),
    }
}
