//! The error codes shared by the wire, the command line and the documentation.
//!
//! Each layer has its own error enum. Whatever crosses a boundary (a reply, an exit code, a line of
//! JSON) carries an [`ErrorCode`], whose number and name never change, and an [`Effect`], which
//! indicates whether a retry is safe.

use std::fmt;

/// Whether a failed operation may have taken effect.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Effect {
    /// It did not take effect: retrying is safe.
    None,
    /// It may have taken effect: check before retrying, unless the operation is idempotent.
    Unknown,
}

macro_rules! error_codes {
    ($($(#[$doc:meta])+ $variant:ident = $number:literal, $name:literal, $effect:ident, $retry:literal;)+) => {
        /// What went wrong, as a stable number on the wire and a stable name everywhere else.
        #[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
        #[non_exhaustive]
        pub enum ErrorCode {
            $($(#[$doc])+ $variant,)+
            /// A number unknown to this version, or a handler-defined code (`0x8000` and above).
            Other(u16),
        }

        impl ErrorCode {
            /// Whether the operation definitely took effect, although not every requested guarantee
            /// was met. It must not be retried.
            pub const fn is_applied(self) -> bool {
                matches!(self, Self::AlreadyApplied | Self::NotOnAll | Self::NotRelayed)
            }

            /// Every code defined in this version, in numeric order.
            pub const ALL: &[Self] = &[$(Self::$variant,)+];

            /// The number on the wire.
            pub const fn number(self) -> u16 {
                match self {
                    $(Self::$variant => $number,)+
                    Self::Other(number) => number,
                }
            }

            /// The code with this number.
            pub const fn from_number(number: u16) -> Self {
                match number {
                    $($number => Self::$variant,)+
                    other => Self::Other(other),
                }
            }

            /// The name in output and documentation.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)+
                    Self::Other(_) => "OTHER",
                }
            }

            /// Whether an operation that failed with this code may have taken effect.
            pub const fn effect(self) -> Effect {
                match self {
                    $(Self::$variant => Effect::$effect,)+
                    Self::Other(_) => Effect::Unknown,
                }
            }

            /// Whether the same operation may succeed if it is retried later.
            pub const fn is_retryable(self) -> bool {
                match self {
                    $(Self::$variant => $retry,)+
                    Self::Other(_) => false,
                }
            }
        }
    };
}

error_codes! {
    /// The target node has no handler for the subject.
    NoHandler = 1, "NO_HANDLER", None, false;
    /// The handler panicked, or failed without a specific code.
    HandlerError = 2, "HANDLER_ERROR", Unknown, false;
    /// The deadline had passed before the handler was started.
    Expired = 3, "EXPIRED", None, true;
    /// A queue on the remote node is full, or a memory budget is exhausted.
    Busy = 4, "BUSY", None, true;
    /// The payload is larger than the limit.
    PayloadTooLarge = 5, "PAYLOAD_TOO_LARGE", None, false;
    /// The payload is not what the handler expects.
    InvalidPayload = 6, "INVALID_PAYLOAD", None, false;
    /// The envelope is malformed or not allowed here.
    InvalidEnvelope = 7, "INVALID_ENVELOPE", None, false;
    /// The subject is reserved for the system or is malformed.
    InvalidSubject = 8, "INVALID_SUBJECT", None, false;
    /// The node is stopping.
    ShuttingDown = 9, "SHUTTING_DOWN", None, true;
    /// The node or the peer deliberately rejected the operation.
    Refused = 10, "REFUSED", None, false;
    /// No joined peer has this id.
    NodeNotFound = 11, "NODE_NOT_FOUND", None, true;
    /// No joined peer matches the filter.
    NoNodesMatchFilter = 12, "NO_NODES_MATCH_FILTER", None, true;
    /// No reply within the deadline.
    RequestTimeout = 13, "REQUEST_TIMEOUT", Unknown, true;
    /// The peer left before it replied.
    PeerLost = 14, "PEER_LOST", Unknown, true;
    /// The local send queue to the peer is full.
    WouldBlock = 15, "WOULD_BLOCK", None, true;
    /// The address cannot be parsed.
    InvalidAddress = 16, "INVALID_ADDRESS", None, false;
    /// The address cannot be bound.
    BindFailed = 17, "BIND_FAILED", None, false;
    /// The node is already bound.
    AlreadyBound = 18, "ALREADY_BOUND", None, false;
    /// The handshake has not been acknowledged.
    ProtocolNotReady = 19, "PROTOCOL_NOT_READY", None, true;
    /// The node is already connected to this peer.
    DuplicateConnection = 20, "DUPLICATE_CONNECTION", None, false;

    /// This replica is not the leader.
    NotLeader = 32, "NOT_LEADER", None, true;
    /// No quorum responded; the operation was not proposed.
    NoQuorum = 33, "NO_QUORUM", None, true;
    /// No quorum acknowledged in time; the operation may commit later.
    QuorumFailed = 34, "QUORUM_FAILED", Unknown, true;
    /// The disk is full; reads still work.
    NoSpace = 35, "NO_SPACE", None, true;
    /// A WAL write or sync failed; the replica has stopped.
    IoError = 36, "IO_ERROR", Unknown, false;
    /// One of the replica's files is corrupt.
    Corrupt = 37, "CORRUPT", None, false;
    /// The replica has no such key or record.
    NotFound = 38, "NOT_FOUND", None, false;
    /// The node runs no replica.
    NoReplica = 39, "NO_REPLICA", None, false;
    /// Too many proposals are waiting for a quorum.
    ProposalsFull = 40, "PROPOSALS_FULL", None, true;
    /// The session has expired; an earlier submission of the command may have been applied.
    SessionExpired = 41, "SESSION_EXPIRED", Unknown, false;
    /// Another command already used this sequence number; the new command was not applied.
    SerialMismatch = 42, "SERIAL_MISMATCH", None, false;
    /// The client has already released the result for this sequence number.
    StaleSerial = 43, "STALE_SERIAL", Unknown, false;
    /// The session has too many unacknowledged results.
    SessionFull = 44, "SESSION_FULL", None, true;
    /// Fewer replicas are in sync than the write requires; it was not proposed.
    InsufficientIsr = 45, "INSUFFICIENT_ISR", None, true;
    /// The write is committed, but on fewer in-sync replicas than it requires.
    NotOnAll = 46, "NOT_ON_ALL", Unknown, true;
    /// This data directory belongs to no member: it was removed or replaced.
    DirectoryUnknown = 47, "DIRECTORY_UNKNOWN", None, false;

    /// A condition of the write did not hold.
    CasFailed = 48, "CAS_FAILED", None, false;
    /// The lock is no longer held with this fencing token.
    Fenced = 49, "FENCED", None, false;
    /// The requested revision has been compacted.
    Compacted = 50, "COMPACTED", None, false;
    /// The store would exceed its quota; deleting keys still works.
    QuotaExceeded = 51, "QUOTA_EXCEEDED", None, false;
    /// There is no such lease: it has expired, or was revoked.
    LeaseNotFound = 52, "LEASE_NOT_FOUND", None, false;
    /// The lock was lost before it was released.
    LockLost = 53, "LOCK_LOST", None, false;
    /// The value is not a counter, or the result would overflow.
    NotANumber = 54, "NOT_A_NUMBER", None, false;
    /// The replica has not reached the requested revision.
    Behind = 55, "BEHIND", None, true;

    /// The topic does not exist.
    TopicUnknown = 56, "TOPIC_UNKNOWN", None, false;
    /// The topic exists with different options.
    TopicExists = 57, "TOPIC_EXISTS", None, false;
    /// The records would not have been appended at the expected offset.
    OffsetMismatch = 58, "OFFSET_MISMATCH", None, false;
    /// The records at this offset are no longer retained.
    OffsetTooOld = 59, "OFFSET_TOO_OLD", None, false;
    /// A reader fell behind by more than its configured maximum lag.
    TooSlow = 60, "TOO_SLOW", None, false;
    /// The cursor is not at the expected position.
    CursorMismatch = 61, "CURSOR_MISMATCH", None, false;
    /// The limit on topics or cursors is reached.
    LogLimit = 62, "LOG_LIMIT", None, true;
    /// The replica lacks a part of the log that other replicas have.
    LogBehind = 63, "LOG_BEHIND", None, true;

    /// A membership change is in progress.
    ChangePending = 64, "CHANGE_PENDING", None, true;
    /// The member already exists with a different data directory.
    MemberExists = 65, "MEMBER_EXISTS", None, false;
    /// The member is too far behind to vote or lead, or does not respond.
    MemberLags = 66, "MEMBER_LAGS", None, true;
    /// There is no such member, and no such node that could become one.
    MemberUnknown = 67, "MEMBER_UNKNOWN", None, true;
    /// A learner cannot become leader.
    NotVoter = 68, "NOT_VOTER", None, false;
    /// Without this member, too few voters would be reachable.
    QuorumAtRisk = 69, "QUORUM_AT_RISK", None, true;

    /// The topic was deleted and recreated; offsets and ids from the old topic are invalid.
    TopicRemade = 70, "TOPIC_REMADE", None, false;

    /// The topic has no such consumer group.
    GroupNotFound = 72, "GROUP_NOT_FOUND", None, false;
    /// The consumer group exists with different options.
    GroupDiffers = 73, "GROUP_DIFFERS", None, false;
    /// The topic has too many consumer groups, or the consumer group has too many consumers.
    GroupLimit = 74, "GROUP_LIMIT", None, true;
    /// The consumer left its consumer group or timed out.
    NotInGroup = 75, "NOT_IN_GROUP", None, false;
    /// The record was redelivered to another consumer, or is already settled.
    StaleDelivery = 76, "STALE_DELIVERY", None, false;
    /// The consumer group has too many pending records.
    GroupFull = 77, "GROUP_FULL", None, true;

    /// The replica is waiting for the other initial members; the cluster has not formed yet.
    NotFormed = 80, "NOT_FORMED", None, true;
    /// The replicas belong to a different cluster than the operation; nothing was done.
    OtherCluster = 81, "OTHER_CLUSTER", None, false;
    /// The key holds a Redis collection, which has no single value.
    WrongType = 82, "WRONG_TYPE", None, false;
    /// A member runs an earlier release that lacks the feature.
    Outdated = 83, "OUTDATED", None, false;
    /// The transaction is committed, but the offsets of its records are not known.
    NotRelayed = 88, "NOT_RELAYED", Unknown, false;
    /// The write was applied before, and its response is no longer kept. Do not repeat it.
    AlreadyApplied = 89, "ALREADY_APPLIED", Unknown, false;
}

impl fmt::Display for ErrorCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Self::Other(number) = self {
            return write!(f, "OTHER({number})");
        }
        f.write_str(self.name())
    }
}

impl serde::Serialize for ErrorCode {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Only a committed write that missed what its caller waited for is known to have been applied.
    #[test]
    fn only_three_errors_mean_the_write_was_applied() {
        let applied: Vec<_> = ErrorCode::ALL.iter().filter(|code| code.is_applied()).collect();
        let names = Vec::from_iter(applied.iter().map(|code| code.name()));
        assert_eq!(names, ["NOT_ON_ALL", "NOT_RELAYED", "ALREADY_APPLIED"]);
    }

    /// Other languages depend on these numbers: each is unique and round-trips.
    #[test]
    fn numbers_are_unique_and_round_trip() {
        let mut seen = std::collections::BTreeSet::new();
        for code in ErrorCode::ALL {
            assert!(seen.insert(code.number()), "{code} has a duplicate number");
            assert_eq!(ErrorCode::from_number(code.number()), *code);
        }
        assert_eq!(ErrorCode::from_number(0x8001), ErrorCode::Other(0x8001));
    }
}
