//! The mark by which a watcher finds its requests among those in flight.
//!
//! Pure.

/// Marks a request as watched. It is small, because every request in flight has space for one.
#[derive(Clone, Copy, Debug)]
pub struct RequestMark {
    /// The watcher that has sent the request.
    pub watcher: u32,
    /// What the watcher may do to the request.
    pub kind: Kind,
    /// The size of the payload, in KiB.
    pub kib: u16,
}

/// What a watcher may expect of a request, and do to it.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Kind {
    /// A long poll: its reply may take until the deadline, and it may be abandoned.
    LongPoll,
    /// Its reply is due immediately, but it cannot be sent again, so it is never abandoned.
    Once,
    /// Its reply is due immediately, and it may be abandoned.
    Repeatable,
}
