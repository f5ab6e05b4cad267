//! The commands that begin, steer and end a topic's time as a mirror.
//!
//! ```text
//! control   topic | id u64 | action                     follows the command number
//! action    0 | aside | options                         begin; `aside` may be empty
//!           1 | first u64 | next u64                    advance
//!           2 | (cursor | offset u64) list | group list cursors
//!           3 | position                                consumer group
//!           4 | next u64                                promote
//!           5 | from | aside                            restore
//!           6 | position                                place
//! ```
//!
//! Numbers are little endian, and a list starts with its count (u32). Pure; decoding never panics.

use bytes::{BufMut, Bytes, BytesMut};

use crate::codec::{Malformed, Reader, Writer};
use crate::log::name::is_name;
use crate::log::options::TopicOptions;
use crate::log::position::GroupPosition;

/// The value of the [mark](super::copy::MARK) that also protects a mirror's records from other
/// clients. Earlier releases store 0, and their mirror processes trim and delete like any client.
pub(crate) const GUARDED: u64 = 1;

/// The command number.
const CONTROL: u8 = 13;

/// A command of a mirror process or of its operator.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Control {
    pub(crate) topic: Bytes,
    /// The topic's id, or 0 if it does not exist.
    pub(crate) id: u64,
    pub(crate) action: Action,
}

/// What a [`Control`] does. A name under which a topic is set aside must be unused, and belong to
/// the same Raft group.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) enum Action {
    /// Makes the topic an empty mirror. With `aside`, the present topic is renamed first; without,
    /// it must be missing or never have had a record, and its id is not checked.
    Begin { aside: Option<Bytes>, options: TopicOptions },
    /// Drops the records below `first`, and skips the offsets below `first` and `next`.
    Advance { first: u64, next: u64 },
    /// Sets the source's cursors, and deletes copied cursors and consumer groups that are not
    /// listed. Answers with the number of cursors that were not set.
    Cursors { cursors: Vec<(Bytes, u64)>, groups: Vec<String> },
    /// Sets one of the source's consumer groups. Answers with 1 if it was not set, or else 0.
    Group(GroupPosition),
    /// Makes the topic writable, and skips the offsets below `next`. Answers with the offset up to
    /// which it was copied.
    Promote { next: u64 },
    /// Renames the topic to `aside`, and gives its name to the topic `from`.
    Restore { from: Bytes, aside: Bytes },
    /// Like `Group`, for a consumer group of a dump, in a topic that is no mirror.
    Place(GroupPosition),
}

impl Control {
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u8(CONTROL);
        out.put_name(&self.topic);
        out.put_u64_le(self.id);
        self.action.put(&mut out);
        out.freeze()
    }

    /// Decodes `command` if it is a valid control command.
    pub(crate) fn peek(command: &Bytes) -> Option<Self> {
        let mut input = command.strip_prefix(&[CONTROL])?;
        let (topic, id) = (name(&mut input).ok()?, input.u64().ok()?);
        let action = Action::read(&mut input).ok()?;
        input.is_empty().then_some(Self { topic, id, action })
    }
}

impl Action {
    fn put(&self, out: &mut BytesMut) {
        match self {
            Self::Begin { aside, options } => {
                out.put_u8(0);
                out.put_name(aside.as_deref().unwrap_or_default());
                options.put(out);
            }
            Self::Advance { first, next } => {
                out.put_u8(1);
                out.put_u64_le(*first);
                out.put_u64_le(*next);
            }
            Self::Cursors { cursors, groups } => {
                out.put_u8(2);
                out.put_list(cursors, |out, (cursor, offset)| {
                    out.put_name(cursor);
                    out.put_u64_le(*offset);
                });
                out.put_list(groups, |out, group| out.put_name(group.as_bytes()));
            }
            Self::Group(position) | Self::Place(position) => {
                out.put_u8(if matches!(self, Self::Group(_)) { 3 } else { 6 });
                position.put(out);
            }
            Self::Promote { next } => {
                out.put_u8(4);
                out.put_u64_le(*next);
            }
            Self::Restore { from, aside } => {
                out.put_u8(5);
                out.put_name(from);
                out.put_name(aside);
            }
        }
    }

    fn read(input: &mut &[u8]) -> Result<Self, Malformed> {
        Ok(match input.u8()? {
            0 => {
                let aside = Some(input.name()?).filter(|aside| !aside.is_empty());
                let mut rest = input.front(input.len())?;
                let options = TopicOptions::take(&mut rest).map_err(|_| Malformed)?;
                rest.end()?;
                aside.as_ref().is_none_or(|aside| is_name(aside)).then_some(()).ok_or(Malformed)?;
                Self::Begin { aside, options }
            }
            1 => Self::Advance { first: offset(input)?, next: offset(input)? },
            2 => Self::Cursors {
                cursors: input.list(|input| Ok((name(input)?, input.u64()?)))?,
                groups: input.list(group_name)?,
            },
            3 => Self::Group(GroupPosition::read(input)?),
            4 => Self::Promote { next: offset(input)? },
            5 => Self::Restore { from: name(input)?, aside: name(input)? },
            6 => Self::Place(GroupPosition::read(input)?),
            _ => return Err(Malformed),
        })
    }
}

fn name(input: &mut &[u8]) -> Result<Bytes, Malformed> {
    Some(input.name()?).filter(|name| is_name(name)).ok_or(Malformed)
}

fn group_name(input: &mut &[u8]) -> Result<String, Malformed> {
    Some(input.text()?).filter(|name| is_name(name.as_bytes())).ok_or(Malformed)
}

/// Reads an offset that leaves a topic and its consumer groups far from overflow.
fn offset(input: &mut &[u8]) -> Result<u64, Malformed> {
    Some(input.u64()?).filter(|offset| *offset < u64::MAX / 4).ok_or(Malformed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::consumers::{DeadLetter, GroupPolicy};
    use crate::log::position::KeyBacklog;
    use proptest::prelude::*;

    #[test]
    fn controls_round_trip_and_truncated_ones_are_rejected() {
        let dead = vec![DeadLetter { offset: 1, tries: 2 }];
        let group = GroupPosition {
            name: "g".into(),
            options: Default::default(),
            policy: GroupPolicy::default().ordered_by_key(true),
            next: 3,
            open: vec![0],
            keys: vec![KeyBacklog { hash: 9, dead: Some(1), offsets: 2..3, count: 1 }],
            finished: 4,
            dead,
        };
        for action in [
            Action::Begin { aside: None, options: TopicOptions::default() },
            Action::Begin { aside: Some("old".into()), options: TopicOptions::default() },
            Action::Advance { first: 1, next: 2 },
            Action::Cursors { cursors: vec![("c".into(), 4)], groups: vec!["g".into()] },
            Action::Group(group.clone()),
            Action::Place(group),
            Action::Promote { next: 9 },
            Action::Restore { from: "old".into(), aside: "new".into() },
        ] {
            let control = Control { topic: "t".into(), id: 7, action };
            let bytes = control.encode();
            assert_eq!(Control::peek(&bytes.slice(..bytes.len() - 1)), None);
            assert_eq!(Control::peek(&bytes), Some(control));
        }
    }

    proptest! {
        /// Arbitrary client input is decoded or rejected without panicking.
        #[test]
        fn no_bytes_panic(bytes in prop::collection::vec(0..8_u8, 0..80)) {
            let command = [&[CONTROL, 1, b't'][..], &bytes].concat();
            drop(Control::peek(&Bytes::from(command)));
        }
    }
}
