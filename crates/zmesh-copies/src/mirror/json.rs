//! The reports of mirrors as the command line and the HTTP gateway give them.
//!
//! Pure.

use serde_json::{Value, json};

use super::{ClusterPromotion, Promotion, Report, Status, What};

impl What {
    /// `keys` or `topic`.
    pub const fn kind(&self) -> &'static str {
        match self {
            Self::Keys(_) => "keys",
            Self::Topic(_) => "topic",
        }
    }
}

impl Report {
    /// Converts to JSON, as `zmesh mirror status` prints it.
    pub fn to_json(&self) -> Value {
        let Status { what, position, lag, silent } = &self.status;
        json!({
            "kind": what.kind(), "name": what.name(), "state": self.state.name(),
            "position": position, "lag": lag, "silent_seconds": silent.as_secs(),
            "incomplete": self.is_incomplete, "lag_seconds": self.behind.map(|it| it.as_secs_f64()),
            "lacks_space": self.lacks_space,
        })
    }
}

impl Promotion {
    /// Converts to JSON, as `zmesh mirror promote` prints it.
    pub fn to_json(&self, what: &What) -> Value {
        json!({
            "ended": what.to_string(), "kind": what.kind(), "name": what.name(),
            "position": self.position, "not_copied": self.not_copied.end - self.not_copied.start,
            "next_offset": self.next_offset, "expiring_keys": self.expiring_keys,
            "incomplete": self.is_incomplete, "redelivered": self.redelivered,
            "waiting_records": self.waiting_records, "unmatched": self.unmatched,
            "ahead": self.ahead, "may_repeat_jobs": self.may_repeat_jobs,
            "consistent": self.is_consistent(),
        })
    }
}

impl ClusterPromotion {
    /// Converts to JSON, as `zmesh mirror promote --all` prints it.
    pub fn to_json(&self) -> Value {
        let mirrors = Vec::from_iter(self.mirrors.iter().map(|(what, it)| it.to_json(what)));
        json!({
            "mirrors": mirrors, "omitted": self.omitted, "applied_policy": self.has_applied_policy,
            "consistent": self.is_consistent(),
        })
    }
}
