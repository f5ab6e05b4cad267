//! What a client sees of a command that the cluster could not run.
//!
//! Client libraries reconnect and repeat after what a hung or restarting Redis gives them: a delay,
//! `LOADING`, or a closed connection. They take any other error for a fault of the command, and a
//! worker then exits.
//!
//! Pure. Invariant: a client gets `LOADING` only for a command that was not applied.

use std::time::Duration;

use crate::kv::redis::reply::{Error, ErrorClass};

/// How long a command waits for the cluster, unless errors are explicit.
const DELAY: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum OutageStyle {
    AsRedis,
    /// `TRYAGAIN` and `UNCERTAIN`, after the usual timeout.
    Explicit,
}

impl OutageStyle {
    /// How long a command waits, if that is longer than the usual timeout.
    pub(super) fn delay(self) -> Option<Duration> {
        (self == Self::AsRedis).then_some(DELAY)
    }

    /// The reply for an error, or `None` if the connection must close instead.
    pub(super) fn present(self, error: Error) -> Option<Error> {
        match (self, error.class()) {
            (Self::Explicit, _) | (_, ErrorClass::Denied | ErrorClass::Refused) => Some(error),
            (Self::AsRedis, ErrorClass::Uncertain) => None,
            (Self::AsRedis, ErrorClass::Unavailable) => {
                let message = error.text().trim_start_matches("TRYAGAIN ");
                Some(Error::formatted(error.class(), format!("LOADING {message}")))
            }
        }
    }
}
