//! The envelope around a machine's commands and answers, by which a retry is recognized.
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
//! outcome     0 | index u64 | response                                 done
//!             1 | reason u8                                            refused
//! inquiry     0                                                        not seen
//!             1                                                        in progress
//!             2 | index u64 | response                                 done
//!             3                                                        expired
//!             4                                                        forgotten
//!             5 | index u64                                            names up to there are forgotten
//! ```
//!
//! The highest bit of a name's first number tells it from a session, so members of earlier builds take a
//! command with a name for one of a session that has ended, and all builds treat it alike.
//!
//! Numbers are little endian. Pure; decoding never panics and copies nothing.

use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::error::ErrorCode;

/// A session lasts at least this long without a command, whatever its client asked for.
pub const IDLE_MIN: Duration = Duration::from_secs(1);
/// The longest that a session may be without a command; see [`Sessions`](super::Sessions) for how exactly this is counted.
pub const IDLE_MAX: Duration = Duration::from_secs(7 * 24 * 3600);

/// The highest number for [`Submission::Above`]: as many again are left after it.
pub const NUMBER_MAX: u64 = 1 << 62;

/// The [feature level](super::FEATURE_LEVEL) from which on commands may have a name.
pub(super) const NAMES_LEVEL: u32 = 3;

/// The bit that both numbers of a name have. No session, serial or index has it.
const NAME: u64 = 1 << 63;
/// In the place of an index: the rest of the number stands for what the command does.
const CONTENT: u64 = 1 << 62;

const ONCE: u8 = 0;
const NUMBERED: u8 = 1;
const OPEN: u8 = 2;
const END: u8 = 3;
const EXPIRE: u8 = 4;
const MARK: u8 = 5;
const ABOVE: u8 = 6;

const DONE: u8 = 0;
const REFUSED: u8 = 1;

const NOT_SEEN: u8 = 0;
const IN_PROGRESS: u8 = 1;
const INQUIRY_DONE: u8 = 2;
const EXPIRED: u8 = 3;
const FORGOTTEN: u8 = 4;
const FORGOTTEN_UP_TO: u8 = 5;

/// The id of one command of one client, however often it is submitted: a serial in a session or, for a client
/// that has none, a name that it draws at random.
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
    /// The session of the client; from 2^63 on the first half of a name.
    pub session: u64,
    /// The number that the client gave to the command, from 1; or the second half of a name.
    pub serial: u64,
}

impl CommandId {
    /// A name that is made of a random number.
    pub(crate) const fn named(number: u128) -> Self {
        let [a, b, c, d, e, f, g, h, rest @ ..] = number.to_be_bytes();
        let session = u64::from_be_bytes([a, b, c, d, e, f, g, h]) | NAME;
        Self { session, serial: u64::from_be_bytes(rest) | NAME }
    }

    /// Whether this is a name.
    pub(crate) const fn is_name(self) -> bool {
        self.session & NAME != 0
    }
}

/// Names a write by something that whoever repeats it knows as well, such as an order and its number. It is
/// applied once, whichever program submits it, and however often. See
/// [`Client::once`](super::Client::once).
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub struct IdempotencyKey {
    name: u128,
    content: u64,
}

impl IdempotencyKey {
    /// A key from a hash of what names the write, and one of what it does. Of the second, 62 bits count; it
    /// tells a repetition from another write for which the same name was used by mistake, which is refused.
    ///
    /// Use a hash that spreads over all bits, such as half of SHA-256: writes with the same `name` are taken
    /// for one.
    pub const fn new(name: u128, content: u64) -> Self {
        Self { name, content }
    }

    /// The key of another step of the same write, for writes that take several.
    pub const fn step(self, number: u32) -> Self {
        Self { name: self.name ^ number as u128, ..self }
    }

    pub(super) const fn id(self) -> CommandId {
        CommandId::named(self.name)
    }

    /// What stands in the place of the index at which a client began: the retry of a key may come at any time.
    pub(super) const fn began(self) -> u64 {
        CONTENT | self.content & (CONTENT - 1)
    }
}

/// What is proposed: a command with its session, or an operation on a session.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Submission {
    /// Makes all numbers that are assigned from now on higher than a given one: ids of sessions, and the
    /// [numbers](crate::replica::Effects::number) of the machine inside. So clients of another cluster, whose
    /// content this one continues, cannot mistake its numbers for their own. Of feature level 2.
    Above {
        /// At most [`NUMBER_MAX`](crate::replica::submission::NUMBER_MAX). If numbers are higher already,
        /// nothing changes.
        number: u64,
    },
    /// Ends a session. It is not an error if there is none.
    End {
        /// The session.
        session: u64,
    },
    /// Ends a session if it had no command since `seen`. The leader proposes it.
    Expire {
        /// The session.
        session: u64,
        /// The [number](crate::replica::Effects::number) of its last command when the time began.
        seen: u64,
    },
    /// Changes nothing, but marks a place at which the replicas compare their states. The leader proposes it,
    /// and any client may.
    Mark,
    /// A command in a session: applied at most once, however often it is submitted. With a name it needs no
    /// session, from feature level 3 on.
    Numbered {
        /// Session and serial. A client numbers its commands from 1. Or a name.
        id: CommandId,
        /// The lowest serial whose outcome the client still wants; results below it are dropped. With a name:
        /// an index of the log that was applied before the command was submitted for the first time. If names
        /// of later commands are forgotten, the command is refused, since it may have been one of them.
        lowest: u64,
        /// The command for the machine.
        command: Bytes,
    },
    /// A command without a session: each submission is applied.
    Once {
        /// The command for the machine.
        command: Bytes,
    },
    /// Opens a session, whose id is the [number](crate::replica::Effects::number) of this command.
    Open {
        /// After how long without a command it ends, in whole milliseconds, from
        /// [`IDLE_MIN`](crate::replica::submission::IDLE_MIN) to
        /// [`IDLE_MAX`](crate::replica::submission::IDLE_MAX).
        idle: Duration,
    },
}

/// The outcome of a submission.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Outcome {
    /// It was applied: by this submission, or by an earlier one of the same command.
    Done {
        /// The log index at which it was applied first. For a session that was opened: its id.
        index: u64,
        /// The machine's response at that time.
        response: Bytes,
    },
    /// This submission changed nothing.
    Refused(SessionError),
}

/// What became of a command that was submitted earlier.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Inquiry {
    /// It was applied.
    Done {
        /// The log index.
        index: u64,
        /// The machine's response.
        response: Bytes,
    },
    /// The session has ended. It is not known any more whether the command was applied, but it cannot be
    /// applied from now on.
    Expired,
    /// The client said that it no longer wants the outcome, or so many other commands without a session came
    /// since that it is forgotten. The command may have been applied, but cannot be from now on.
    Forgotten,
    /// The leader has the command, and it is not decided yet.
    InProgress,
    /// The command was not applied, and the leader does not have it. A message that is still in transit may
    /// bring it later.
    NotSeen,
}

/// Why a submission was refused. The submission changed nothing, but an earlier one of the same command may
/// have.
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
    /// Another command had this serial, or this name.
    #[error("another command had this id")]
    Mismatch,
    /// The client said earlier that it no longer wants the outcome of this serial.
    #[error("the serial is below what was acknowledged")]
    Stale,
}

impl SessionError {
    /// All reasons, with the numbers that they have on the wire.
    const ALL: [Self; 5] =
        [Self::Expired, Self::Full, Self::Malformed, Self::Mismatch, Self::Stale];

    /// The code on the wire.
    pub const fn code(self) -> ErrorCode {
        match self {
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
        }
    }
}

impl Submission {
    /// The bytes to propose.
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

    /// Reads a submission; its command is a slice of `bytes`.
    ///
    /// # Errors
    ///
    /// [`SessionError::Malformed`]: the bytes are something else. This includes a command without bytes, a
    /// serial of 0 or below `lowest`, and a number above the limit.
    pub fn decode(bytes: &Bytes) -> Result<Self, SessionError> {
        let mut input = bytes.clone();
        let kind = input.try_get_u8().map_err(|_| SessionError::Malformed)?;
        if kind == ONCE {
            return if input.is_empty() {
                Err(SessionError::Malformed)
            } else {
                Ok(Self::Once { command: input })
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
            NUMBERED => {
                let id = CommandId { session: number(&mut input)?, serial: number(&mut input)? };
                let lowest = number(&mut input)?;
                if id.serial == 0 || lowest > id.serial || input.is_empty() {
                    return Err(SessionError::Malformed);
                }
                return Ok(Self::Numbered { id, lowest, command: input });
            }
            OPEN => Self::Open { idle: Duration::from_millis(number(&mut input)?) },
            _ => return Err(SessionError::Malformed),
        };
        if input.is_empty() { Ok(submission) } else { Err(SessionError::Malformed) }
    }
}

impl Outcome {
    /// The bytes of the answer.
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        match self {
            Self::Done { index, response } => {
                out.reserve(9 + response.len());
                out.put_u8(DONE);
                out.put_u64_le(*index);
                out.put_slice(response);
            }
            Self::Refused(error) => {
                out.put_u8(REFUSED);
                out.put_u8(error.number());
            }
        }
        out.freeze()
    }

    /// Reads an answer; none if the bytes are something else.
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
    /// The bytes of the answer.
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

    /// Reads an answer; none if the bytes are something else.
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

    /// The answer about a name that is not known, when those up to an index are forgotten.
    pub(crate) fn encode_unknown_name(forgotten: u64) -> Bytes {
        let mut out = BytesMut::with_capacity(9);
        out.put_u8(FORGOTTEN_UP_TO);
        out.put_u64_le(forgotten);
        out.freeze()
    }

    /// Reads an answer about a command; if it has a name, its client [began](Submission::Numbered) at an index.
    pub(crate) fn decode_about(command: CommandId, bytes: &Bytes, began: u64) -> Option<Self> {
        match bytes.split_first() {
            Some((&FORGOTTEN_UP_TO, index)) if command.is_name() => {
                let forgotten = u64::from_le_bytes(index.try_into().ok()?);
                Some(if began < forgotten { Self::Forgotten } else { Self::NotSeen })
            }
            _ => Self::decode(bytes),
        }
    }
}

fn number(input: &mut Bytes) -> Result<u64, SessionError> {
    input.try_get_u64_le().map_err(|_| SessionError::Malformed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn submissions() -> Vec<Submission> {
        let (id, command) = (CommandId { session: 7, serial: 9 }, Bytes::from_static(b"\0\xff"));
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

    /// What was proposed once is in the log for ever and has to be read for ever.
    #[test]
    fn submissions_survive_the_round_trip_and_cuts_are_refused() {
        for submission in submissions() {
            let bytes = submission.encode();
            assert_eq!(Submission::decode(&bytes), Ok(submission.clone()));
            // A command may end anywhere, but not before it begins.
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

    /// Members of earlier builds read names as sessions, so they must be what a session and its serials can be.
    #[test]
    fn name_looks_like_a_session_that_never_was() {
        for number in [0, 1, u128::MAX] {
            let key = IdempotencyKey::new(number, u64::MAX);
            let id = key.id();
            assert!(id.is_name() && id.session >= 2 * NUMBER_MAX && id.serial > key.began());
            let (lowest, command) = (key.began(), Bytes::from_static(b"x"));
            let submission = Submission::Numbered { id, lowest, command };
            assert_eq!(Submission::decode(&submission.encode()), Ok(submission));
        }
        let key = IdempotencyKey::new(1, 2);
        assert!(key.step(1).id() != key.id() && key.step(1).began() == key.began());
        assert!(!CommandId { session: 2 * NUMBER_MAX - 1, serial: u64::MAX }.is_name());
    }

    /// Impossible numbers would break what sessions count on.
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

    /// Answers are told apart by their first byte, whatever the machine says after it.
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
        /// The bytes come from a peer: whatever they are, the answer is a value.
        #[test]
        fn decoding_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..64)) {
            let bytes = Bytes::from(bytes);
            if let Ok(submission) = Submission::decode(&bytes) {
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
