//! The envelope around a state machine's commands and responses, by which retries are detected.
//!
//! ```text
//! submission  0 | command                                              once
//!             1 | session u64 | serial u64 | lowest u64 | command      numbered
//!             1 | name [16] | began u64 | command                      named, of feature level 3
//!             2 | idle ms u64                                          open
//!             3 | session u64                                          end
//!             4 | session u64 | seen u64                               expire
//!             5                                                        mark
//!             6 | number u64                                           above, of feature level 2
//!            12 | alias [16] | name [16] | began u64 | command         aliased, of feature level 6
//! outcome     0 | index u64 | response                                 done
//!             1 | reason u8                                            refused
//! inquiry     0                                                        not seen
//!             1                                                        in progress
//!             2 | index u64 | response                                 done
//!             3                                                        expired
//!             4                                                        forgotten
//!             5 | index u64                                            names evicted up to index
//! ```
//!
//! A name is a unique command id that needs no session. It occupies the session and serial fields,
//! with the highest bit set to distinguish it from a session id. Builds that predate names find no
//! such session, and reject the command as expired. Newer builds do the same below feature level 3.
//!
//! An aliased submission is a named one with a second name. It repeats any command that had either.
//!
//! In the log, a submission may follow the leader's [stamp](super::stamp) and its
//! [owner], which decoding skips. Several numbered ones may be [merged].
//!
//! Numbers are little endian. Pure; decoding never panics and copies nothing.

use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::{copy, merged, owner};
use zmesh_base::error::ErrorCode;

/// The minimum idle timeout of a session, regardless of what its client requests.
pub const IDLE_MIN: Duration = Duration::from_secs(1);
/// The maximum idle timeout of a session. See `Sessions` for how idle time is
/// measured.
pub const IDLE_MAX: Duration = Duration::from_secs(7 * 24 * 3600);

/// The highest number allowed in [`Submission::Above`]. This leaves 2^62 further numbers to assign.
pub const NUMBER_MAX: u64 = 1 << 62;

/// The bit set in both halves of a name. No session id, sequence number or index has it.
const NAME: u64 = 1 << 63;
/// Set in the start index field when the remaining bits are a content hash instead of an index.
const CONTENT: u64 = 1 << 62;

const ONCE: u8 = 0;
const NUMBERED: u8 = 1;
const OPEN: u8 = 2;
const END: u8 = 3;
const EXPIRE: u8 = 4;
const MARK: u8 = 5;
const ABOVE: u8 = 6;
const ALIASED: u8 = 12;

const DONE: u8 = 0;
const REFUSED: u8 = 1;

const NOT_SEEN: u8 = 0;
const IN_PROGRESS: u8 = 1;
const INQUIRY_DONE: u8 = 2;
const EXPIRED: u8 = 3;
const FORGOTTEN: u8 = 4;
const FORGOTTEN_UP_TO: u8 = 5;

/// The id of a command, which is the same for every submission of it: a session and sequence number
/// or, for a client without a session, a random name.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    Eq,
    Hash,
    Ord,
    PartialEq,
    PartialOrd,
    serde::Deserialize,
    serde::Serialize,
)]
pub struct CommandId {
    /// The client's session id or, if at least 2^63, the first half of a name.
    pub session: u64,
    /// The sequence number assigned by the client, starting at 1, or the second half of a name.
    pub serial: u64,
}

/// Identifies a write by data that any retrying caller also has, such as an order number. The write
/// is applied once, regardless of which program submits it or how often. See
/// `Client::once`.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub struct IdempotencyKey {
    name: u128,
    alias: Option<u128>,
    content: u64,
}

impl IdempotencyKey {
    /// Creates a key from a hash of the write's identity (`name`) and a hash of its content. Only
    /// 62 bits of `content` are used. They distinguish a retry from a different write that reuses
    /// the name by mistake, which is rejected.
    ///
    /// Use a uniformly distributed hash, such as half of a SHA-256: writes with the same `name` are
    /// treated as the same write.
    pub const fn new(name: u128, content: u64) -> Self {
        Self { name, alias: None, content }
    }

    /// A number that is the same for each repetition of a write.
    pub const fn digest(self) -> u128 {
        self.name ^ self.content as u128
    }

    /// Derives the key for one step of a multi-step write.
    pub const fn step(self, number: u32) -> Self {
        let alias = match self.alias {
            Some(alias) => Some(alias ^ number as u128),
            None => None,
        };
        Self { name: self.name ^ number as u128, alias, ..self }
    }
}

/// The payload of a proposal: a command with its session, or an operation on a session.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Submission {
    /// Raises all numbers assigned from now on above `number`: session ids and the
    /// numbers (`Effects::number`) of the inner state machine. Use it when taking
    /// over another cluster's data, so that new numbers cannot collide with those that its clients
    /// still hold. Requires feature level 2.
    Above {
        /// The number to exceed, at most [`NUMBER_MAX`].
        /// Nothing changes if assigned numbers are already higher.
        number: u64,
    },
    /// Ends a session. Ending an unknown session is not an error.
    End {
        /// The session.
        session: u64,
    },
    /// Ends a session if it had no command since `seen`. The leader proposes it.
    Expire {
        /// The session.
        session: u64,
        /// The number of the session's latest command when the
        /// idle timer was set.
        seen: u64,
    },
    /// A no-op that marks the log position at which the replicas compare their states. The leader
    /// proposes it periodically, and any client may too.
    Mark,
    /// A command in a session, applied at most once no matter how often it is submitted. From
    /// feature level 3, a named command needs no session.
    Numbered {
        /// The session and sequence number (starting at 1), or a name.
        id: CommandId,
        /// The lowest sequence number whose outcome the client still needs; results below it are
        /// dropped. For a named command, this is the start index: a log index that was applied
        /// before the first submission. If any name after that index has been evicted, an unknown
        /// command is rejected, because it may have been applied and evicted too.
        lowest: u64,
        /// The command for the machine.
        command: Bytes,
    },
    /// A command without a session: each submission is applied.
    Once {
        /// The command for the machine.
        command: Bytes,
    },
    /// Opens a session, whose id is the number of this command.
    Open {
        /// The idle timeout, in whole milliseconds, from
        /// [`IDLE_MIN`] to
        /// [`IDLE_MAX`].
        idle: Duration,
    },
}

/// The outcome of a submission.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Outcome {
    /// The command was applied, by this submission or by an earlier submission.
    Done {
        /// The log index at which the command was first applied or, for a newly opened session, the
        /// session id.
        index: u64,
        /// The machine's response at that time.
        response: Bytes,
    },
    /// This submission changed nothing.
    Refused(SessionError),
}

/// The outcome of a command that was submitted earlier.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Inquiry {
    /// The command was applied.
    Done {
        /// The log index.
        index: u64,
        /// The machine's response.
        response: Bytes,
    },
    /// The session has ended. Whether the command was applied is unknown, but it can no longer be
    /// applied.
    Expired,
    /// The client has acknowledged the outcome, or later named commands have evicted it. The
    /// command may have been applied, but can no longer be.
    Forgotten,
    /// The leader has the command, and it is not decided yet.
    InProgress,
    /// The command was not applied, and the leader does not have it. A message still in transit may
    /// deliver it later.
    NotSeen,
}

/// Why a submission was refused. The submission changed nothing, but an earlier one of the same
/// command may have.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum SessionError {
    /// The session has ended, or never existed.
    #[error("the session has expired")]
    Expired,
    /// The session has too many results that its client has not acknowledged.
    #[error("too many results of the session are not acknowledged")]
    Full,
    /// The bytes are not a submission.
    #[error("not a submission")]
    Malformed,
    /// A different command already used this sequence number or name.
    #[error("another command had this id")]
    Mismatch,
    /// The client has already acknowledged the outcome of this sequence number.
    #[error("the sequence number was already acknowledged")]
    Stale,
    /// An earlier submission of the command was applied, and its response has been evicted.
    #[error("it was applied before, and its response is no longer kept: do not repeat it")]
    AlreadyApplied,
}

impl SessionError {
    /// All reasons, in the order of their wire values.
    const ALL: [Self; 6] = [
        Self::Expired,
        Self::Full,
        Self::Malformed,
        Self::Mismatch,
        Self::Stale,
        Self::AlreadyApplied,
    ];

    /// The code on the wire.
    pub const fn code(self) -> ErrorCode {
        match self {
            Self::AlreadyApplied => ErrorCode::AlreadyApplied,
            Self::Expired => ErrorCode::SessionExpired,
            Self::Full => ErrorCode::SessionFull,
            Self::Malformed => ErrorCode::InvalidPayload,
            Self::Mismatch => ErrorCode::SerialMismatch,
            Self::Stale => ErrorCode::StaleSerial,
        }
    }

    const fn number(self) -> u8 {
        match self {
            Self::Expired => 1,
            Self::Full => 2,
            Self::Malformed => 3,
            Self::Mismatch => 4,
            Self::Stale => 5,
            Self::AlreadyApplied => 6,
        }
    }
}

impl Submission {
    /// Encodes the submission for proposing.
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        match self {
            Self::Above { number } => {
                out.put_u8(ABOVE);
                out.put_u64_le(*number);
            }
            Self::End { session } => {
                out.put_u8(END);
                out.put_u64_le(*session);
            }
            Self::Expire { session, seen } => {
                out.put_u8(EXPIRE);
                out.put_u64_le(*session);
                out.put_u64_le(*seen);
            }
            Self::Mark => out.put_u8(MARK),
            Self::Numbered { id, lowest, command } => {
                out.reserve(25 + command.len());
                out.put_u8(NUMBERED);
                out.put_u64_le(id.session);
                out.put_u64_le(id.serial);
                out.put_u64_le(*lowest);
                out.put_slice(command);
            }
            Self::Once { command } => {
                out.reserve(1 + command.len());
                out.put_u8(ONCE);
                out.put_slice(command);
            }
            Self::Open { idle } => {
                out.put_u8(OPEN);
                out.put_u64_le(u64::try_from(idle.as_millis()).unwrap_or(u64::MAX));
            }
        }
        out.freeze()
    }

    /// Decodes a submission. Its command is a slice of `bytes`.
    ///
    /// # Errors
    ///
    /// [`SessionError::Malformed`]: the bytes are not a valid submission. This includes an empty command, a sequence number of 0 or below `lowest`, and a number above the limit.
    pub fn decode(bytes: &Bytes) -> Result<Self, SessionError> {
        let (_, mut input) = owner::split(bytes);
        let rest = |input: &[u8]| bytes.slice(bytes.len() - input.len()..);
        if let Some((id, lowest, command)) = numbered(input) {
            return Ok(Self::Numbered { id, lowest, command: rest(command) });
        }
        let kind = input.try_get_u8().map_err(|_| SessionError::Malformed)?;
        if kind == ONCE {
            return if input.is_empty() {
                Err(SessionError::Malformed)
            } else {
                Ok(Self::Once { command: rest(input) })
            };
        }
        let submission = match kind {
            ABOVE => match number(&mut input)? {
                number if number <= NUMBER_MAX => Self::Above { number },
                _ => return Err(SessionError::Malformed),
            },
            END => Self::End { session: number(&mut input)? },
            EXPIRE => Self::Expire { session: number(&mut input)?, seen: number(&mut input)? },
            MARK => Self::Mark,
            OPEN => Self::Open { idle: Duration::from_millis(number(&mut input)?) },
            _ => return Err(SessionError::Malformed),
        };
        if input.is_empty() { Ok(submission) } else { Err(SessionError::Malformed) }
    }
}

impl Outcome {
    /// Encodes the response.
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        match self {
            Self::Done { index, response } => {
                out.reserve(9 + response.len());
                out.put_slice(&done_prefix(*index));
                out.put_slice(response);
            }
            Self::Refused(error) => {
                out.put_u8(REFUSED);
                out.put_u8(error.number());
            }
        }
        out.freeze()
    }

    /// Decodes a response. Returns `None` if the bytes are invalid.
    pub fn decode(bytes: &Bytes) -> Option<Self> {
        let mut input = bytes.clone();
        match input.try_get_u8().ok()? {
            DONE => Some(Self::Done { index: input.try_get_u64_le().ok()?, response: input }),
            REFUSED => {
                let number = input.try_get_u8().ok()?;
                let known = SessionError::ALL.iter().find(|error| error.number() == number)?;
                input.is_empty().then_some(Self::Refused(*known))
            }
            _ => None,
        }
    }
}

impl Inquiry {
    /// Encodes the response.
    pub fn encode(&self) -> Bytes {
        let kind = match self {
            Self::Done { index, response } => {
                let mut out = BytesMut::with_capacity(9 + response.len());
                out.put_u8(INQUIRY_DONE);
                out.put_u64_le(*index);
                out.put_slice(response);
                return out.freeze();
            }
            Self::Expired => EXPIRED,
            Self::Forgotten => FORGOTTEN,
            Self::InProgress => IN_PROGRESS,
            Self::NotSeen => NOT_SEEN,
        };
        Bytes::copy_from_slice(&[kind])
    }

    /// Decodes a response. Returns `None` if the bytes are invalid.
    pub fn decode(bytes: &Bytes) -> Option<Self> {
        let mut input = bytes.clone();
        let inquiry = match input.try_get_u8().ok()? {
            INQUIRY_DONE => {
                let index = input.try_get_u64_le().ok()?;
                return Some(Self::Done { index, response: input });
            }
            EXPIRED => Self::Expired,
            FORGOTTEN => Self::Forgotten,
            IN_PROGRESS => Self::InProgress,
            NOT_SEEN => Self::NotSeen,
            _ => return None,
        };
        input.is_empty().then_some(inquiry)
    }
}

#[inline]
fn number(input: &mut &[u8]) -> Result<u64, SessionError> {
    input.try_get_u64_le().map_err(|_| SessionError::Malformed)
}

/// The fields of a valid [`Submission::Numbered`] without stamp and owner.
#[inline]
pub fn numbered(submission: &[u8]) -> Option<(CommandId, u64, &[u8])> {
    match submission.strip_prefix(&[NUMBERED]) {
        Some(fields) => numbered_fields(fields),
        None => aliased(submission).map(|(_, fields)| fields),
    }
}

/// The id, the lowest sequence number or start index, and the command.
type NumberedFields<'a> = (CommandId, u64, &'a [u8]);

#[inline]
fn numbered_fields(mut input: &[u8]) -> Option<NumberedFields<'_>> {
    let id = command_id(&mut input)?;
    let lowest = number(&mut input).ok()?;
    (id.serial > 0 && lowest <= id.serial && !input.is_empty()).then_some((id, lowest, input))
}

#[inline]
fn command_id(input: &mut &[u8]) -> Option<CommandId> {
    Some(CommandId { session: number(input).ok()?, serial: number(input).ok()? })
}

#[inline]
fn aliased(submission: &[u8]) -> Option<(CommandId, NumberedFields<'_>)> {
    let mut input = submission.strip_prefix(&[ALIASED])?;
    let alias = command_id(&mut input)?;
    let fields @ (id, began, _) = numbered_fields(input)?;
    (is_name(id) && is_name(alias) && alias != id && is_keyed(began)).then_some((alias, fields))
}

/// The second name of a valid aliased submission without stamp and owner.
#[inline]
pub fn alias_of(submission: &[u8]) -> Option<CommandId> {
    aliased(submission).map(|(alias, _)| alias)
}

/// Encodes a command that has an idempotency key with two names.
pub fn encode_aliased([id, alias]: [CommandId; 2], began: u64, command: &[u8]) -> Bytes {
    let mut out = BytesMut::with_capacity(41 + command.len());
    out.put_u8(ALIASED);
    for number in [alias.session, alias.serial, id.session, id.serial, began] {
        out.put_u64_le(number);
    }
    out.put_slice(command);
    out.freeze()
}

/// Gives a key a second name, which counts from feature level 6.
pub const fn with_alias(key: IdempotencyKey, alias: u128) -> IdempotencyKey {
    IdempotencyKey { alias: Some(alias), ..key }
}

/// The second name of the write with this key.
pub fn alias_of_key(key: IdempotencyKey) -> Option<CommandId> {
    key.alias.map(named_id)
}

/// What precedes the response in an [`Outcome::Done`].
#[inline]
pub fn done_prefix(index: u64) -> [u8; 9] {
    let mut prefix = [DONE; 9];
    prefix[1..].copy_from_slice(&index.to_le_bytes());
    prefix
}

/// Creates a name from a random number.
#[inline]
pub const fn named_id(number: u128) -> CommandId {
    let [a, b, c, d, e, f, g, h, rest @ ..] = number.to_be_bytes();
    let session = u64::from_be_bytes([a, b, c, d, e, f, g, h]) | NAME;
    CommandId { session, serial: u64::from_be_bytes(rest) | NAME }
}

/// Whether an id is a name rather than a session and sequence number.
#[inline]
pub const fn is_name(id: CommandId) -> bool {
    id.session & NAME != 0
}

/// The name of the write with this key.
#[inline]
pub const fn id_of_key(key: IdempotencyKey) -> CommandId {
    named_id(key.name)
}

/// The value sent in the start index field. A write with a key may be retried at any time, so
/// it has no start index and sends its content hash instead.
#[inline]
pub const fn began_of_key(key: IdempotencyKey) -> u64 {
    CONTENT | key.content & (CONTENT - 1)
}

/// Whether a name with this start index is an idempotency key.
#[inline]
pub const fn is_keyed(began: u64) -> bool {
    began & CONTENT != 0
}

/// The state machine's command in an encoded submission, if there is one.
#[inline]
pub fn command_of(bytes: &Bytes) -> Option<Bytes> {
    match Submission::decode(bytes).ok()? {
        Submission::Numbered { command, .. } | Submission::Once { command } => Some(command),
        Submission::Above { .. }
        | Submission::End { .. }
        | Submission::Expire { .. }
        | Submission::Mark
        | Submission::Open { .. } => None,
    }
}

/// Whether an encoded submission concerns only its caller, and has neither stamp nor owner.
#[inline]
pub fn is_of_client(bytes: &[u8]) -> bool {
    matches!(bytes.first().copied(), Some(ALIASED | END | NUMBERED | ONCE | OPEN))
}

/// Whether an encoded submission has the same effect however often it is applied.
#[inline]
pub fn is_repeatable(bytes: &[u8]) -> bool {
    let tag = bytes.first().copied();
    matches!(tag, Some(ABOVE | ALIASED | copy::TAG | END | MARK | merged::TAG | NUMBERED | OPEN))
}

/// Encodes the response for an unknown name, with the index up to which names have been
/// evicted.
pub fn encode_unknown_name(forgotten: u64) -> Bytes {
    let mut out = BytesMut::with_capacity(9);
    out.put_u8(FORGOTTEN_UP_TO);
    out.put_u64_le(forgotten);
    out.freeze()
}

/// Decodes the response about a command. For a named command, `began` is its client's [start
/// index](Submission::Numbered).
pub fn decode_inquiry_about(command: CommandId, bytes: &Bytes, began: u64) -> Option<Inquiry> {
    match bytes.split_first() {
        Some((&FORGOTTEN_UP_TO, index)) if is_name(command) => {
            let forgotten = u64::from_le_bytes(index.try_into().ok()?);
            Some(if began < forgotten { Inquiry::Forgotten } else { Inquiry::NotSeen })
        }
        _ => Inquiry::decode(bytes),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn submissions() -> Vec<Submission> {
        let id = CommandId { session: 7, serial: 9 };
        let command = Bytes::from_static(b"\0\xff");
        vec![
            Submission::Above { number: NUMBER_MAX },
            Submission::End { session: u64::MAX },
            Submission::Expire { session: 7, seen: 8 },
            Submission::Numbered { id, lowest: 9, command: command.clone() },
            Submission::Once { command },
            Submission::Open { idle: Duration::from_millis(1) },
            Submission::Mark,
        ]
    }

    /// Proposed submissions persist in the log, so they must remain decodable forever.
    #[test]
    fn submissions_round_trip_and_truncated_ones_are_rejected() {
        for submission in submissions() {
            let bytes = submission.encode();
            assert_eq!(Submission::decode(&bytes), Ok(submission.clone()));
            // A command may have any length except zero.
            let header = match submission {
                Submission::Numbered { .. } => 26,
                Submission::Once { .. } => 2,
                Submission::Above { .. }
                | Submission::End { .. }
                | Submission::Expire { .. }
                | Submission::Mark
                | Submission::Open { .. } => bytes.len(),
            };
            for cut in 0..header {
                let cut = Submission::decode(&bytes.slice(..cut));
                assert_eq!(cut, Err(SessionError::Malformed), "{submission:?}");
            }
        }
    }

    /// Earlier builds decode a name as a session id and sequence number, so it must be valid as
    /// such.
    #[test]
    fn name_decodes_as_an_unknown_session() {
        for number in [0, 1, u128::MAX] {
            let key = IdempotencyKey::new(number, u64::MAX);
            let id = id_of_key(key);
            assert!(is_name(id) && id.session >= 2 * NUMBER_MAX && id.serial > began_of_key(key));
            let lowest = began_of_key(key);
            let command = Bytes::from_static(b"x");
            let submission = Submission::Numbered { id, lowest, command };
            assert_eq!(Submission::decode(&submission.encode()), Ok(submission));
        }
        let key = IdempotencyKey::new(1, 2);
        assert!(
            id_of_key(key.step(1)) != id_of_key(key)
                && began_of_key(key.step(1)) == began_of_key(key)
        );
        assert!(!is_name(CommandId { session: 2 * NUMBER_MAX - 1, serial: u64::MAX }));
    }

    /// Invalid sequence numbers would break the session invariants.
    #[test]
    fn serial_of_zero_or_below_the_lowest_is_refused() {
        let numbered = |serial, lowest| {
            let id = CommandId { session: 1, serial };
            let command = Bytes::from_static(b"x");
            Submission::decode(&Submission::Numbered { id, lowest, command }.encode())
        };
        assert!(numbered(1, 1).is_ok() && numbered(1, 0).is_ok());
        assert_eq!(numbered(0, 0), Err(SessionError::Malformed));
        assert_eq!(numbered(1, 2), Err(SessionError::Malformed));
    }

    /// Responses are distinguished by their first byte, regardless of the state machine's payload.
    #[test]
    fn answers_survive_the_round_trip() {
        let done = |response: &'static [u8]| Outcome::Done { index: 3, response: response.into() };
        let mut outcomes = vec![done(b""), done(b"\x01\x01")];
        outcomes.extend(SessionError::ALL.map(Outcome::Refused));
        for outcome in outcomes {
            assert_eq!(Outcome::decode(&outcome.encode()), Some(outcome));
        }
        let done = Inquiry::Done { index: 3, response: Bytes::from_static(b"x") };
        for inquiry in
            [done, Inquiry::Expired, Inquiry::Forgotten, Inquiry::InProgress, Inquiry::NotSeen]
        {
            assert_eq!(Inquiry::decode(&inquiry.encode()), Some(inquiry));
        }
    }

    proptest! {
        /// The bytes come from a peer, so decoding must handle any input.
        #[test]
        fn decoding_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..64)) {
            let bytes = Bytes::from(bytes);
            let is_bare = owner::detach(&bytes).1 == bytes && alias_of(&bytes).is_none();
            if let (Ok(submission), true) = (Submission::decode(&bytes), is_bare) {
                prop_assert_eq!(submission.encode(), bytes.clone());
            }
            if let Some(outcome) = Outcome::decode(&bytes) {
                prop_assert_eq!(outcome.encode(), bytes.clone());
            }
            if let Some(inquiry) = Inquiry::decode(&bytes) {
                prop_assert_eq!(inquiry.encode(), bytes);
            }
        }
    }
}
