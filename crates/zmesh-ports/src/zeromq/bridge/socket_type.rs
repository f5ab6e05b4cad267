//! The types of socket that a bridge serves.
//!
//! Pure.

use std::fmt;
use std::str::FromStr;

/// The reason for which other sockets are refused.
pub(super) const UNSUPPORTED: &str =
    "a bridge serves REQ, DEALER, REP, ROUTER, PUSH and PULL sockets";

/// The type of a program's socket.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ZmqSocketType {
    /// Calls, with many requests in flight.
    Dealer,
    /// Serves without replying.
    Pull,
    /// Calls without reading replies.
    Push,
    /// Serves one request at a time.
    Rep,
    /// Calls with one request at a time.
    Req,
    /// Serves one request of each connection at a time.
    Router,
}

impl ZmqSocketType {
    /// The name of the type, and that of the type which the node takes.
    const fn names(self) -> [&'static str; 2] {
        match self {
            Self::Dealer => ["DEALER", "ROUTER"],
            Self::Pull => ["PULL", "PUSH"],
            Self::Push => ["PUSH", "PULL"],
            Self::Rep => ["REP", "DEALER"],
            Self::Req => ["REQ", "ROUTER"],
            Self::Router => ["ROUTER", "DEALER"],
        }
    }

    pub(super) const fn counterpart(self) -> &'static str {
        self.names()[1]
    }
}

impl FromStr for ZmqSocketType {
    type Err = &'static str;

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        let all = [Self::Dealer, Self::Pull, Self::Push, Self::Rep, Self::Req, Self::Router];
        all.into_iter().find(|it| it.names()[0].eq_ignore_ascii_case(name)).ok_or(UNSUPPORTED)
    }
}

impl fmt::Display for ZmqSocketType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.names()[0])
    }
}
