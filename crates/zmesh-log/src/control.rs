//! The commands that begin, steer and end a topic's time as a mirror.
//!
//! A topic is a mirror while it has the cursor [`MARK`]. A mirror accepts records only as
//! [copies](crate::log::table::CopyRecords), which all other topics reject.
//!
//! Pure; decoding never panics.

use bytes::Bytes;

use crate::codec::{Encoding, List, Name, NonDefault, Plain, Row, Wire};
use crate::log::options::TopicOptions;
use crate::log::table::{AsOffset, AsView, ControlMirror};
use crate::log::{InvalidCommand, NamePrefix, TopicView, ValidName, is_name};
use crate::position::GroupPosition;

/// The cursor that marks a topic as a mirror.
pub const MARK: &[u8] = b"_mirror";
/// The value of the [`MARK`] that also protects a mirror's records from other
/// clients. Earlier releases store 0, and their mirror processes trim and delete like any client.
pub const GUARDED: u64 = 1;

/// A command of a mirror process or of its operator.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
#[wire(error = InvalidCommand)]
pub struct MirrorControl {
    #[wire(with = ValidName)]
    pub topic: Bytes,
    /// The topic's id, or 0 if it does not exist.
    pub id: u64,
    pub action: MirrorAction,
}

/// What a [`MirrorControl`] does. A name under which a topic is set aside must be unused, and
/// belong to the same Raft group.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
#[wire(error = InvalidCommand, ensure = Self::is_valid)]
pub enum MirrorAction {
    /// Makes the topic an empty mirror. With `aside`, the present topic is renamed first; without,
    /// it must be missing or never have had a record, and its id is not checked.
    #[wire(tag = 0)]
    Begin {
        #[wire(with = NonDefault<NamePrefix>)]
        aside: Option<Bytes>,
        options: TopicOptions,
    },
    /// Drops the records below `first`, and skips the offsets below `first` and `next`.
    #[wire(tag = 1)]
    Advance { first: u64, next: u64 },
    /// Sets the source's cursors, and deletes copied cursors and consumer groups that are not
    /// listed. Answers with the number of cursors that were not set.
    #[wire(tag = 2)]
    Cursors {
        #[wire(with = List<(ValidName, Plain)>)]
        cursors: Vec<(Bytes, u64)>,
        #[wire(with = List<Name>)]
        groups: Vec<String>,
    },
    /// Sets one of the source's consumer groups. Answers with 1 if it was not set, or else 0.
    #[wire(tag = 3)]
    Group(GroupPosition),
    /// Makes the topic writable, and skips the offsets below `next`. Answers with the offset up to
    /// which it was copied.
    #[wire(tag = 4)]
    Promote { next: u64 },
    /// Renames the topic to `aside`, and gives its name to the topic `from`.
    #[wire(tag = 5)]
    Restore {
        #[wire(with = ValidName)]
        from: Bytes,
        #[wire(with = ValidName)]
        aside: Bytes,
    },
    /// Like `Group`, for a consumer group of a dump, in a topic that is no mirror.
    #[wire(tag = 6)]
    Place(GroupPosition),
}

impl MirrorControl {
    pub fn encode(&self) -> Bytes {
        ControlMirror { control: self.to_bytes() }.request().expect("the row has no check")
    }

    /// Decodes the body of a command, if it is valid.
    pub(crate) fn of(command: &ControlMirror) -> Option<Self> {
        Self::from_bytes(command.control.clone()).ok()
    }
}

/// Decodes the response to an action that is answered with a number.
pub fn count(response: &Bytes) -> Option<u64> {
    AsOffset::decode(response.clone()).ok()
}

/// Decodes the response to an action that is answered with a topic.
pub fn view(response: &Bytes) -> Option<TopicView> {
    AsView::decode(response.clone()).ok()
}

impl MirrorAction {
    fn is_valid(&self) -> bool {
        // This leaves a topic and its consumer groups far from overflow.
        let is_offset = |offset: &u64| *offset < u64::MAX / 4;
        match self {
            Self::Advance { first, next } => is_offset(first) && is_offset(next),
            Self::Cursors { groups, .. } => groups.iter().all(|group| is_name(group.as_bytes())),
            Self::Promote { next } => is_offset(next),
            Self::Begin { .. } | Self::Group(_) | Self::Place(_) | Self::Restore { .. } => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::consumers::{DeadLetter, GroupPolicy};
    use crate::log::batch::Batch;
    use crate::log::table::{self, CopyRecords};
    use crate::position::KeyBacklog;
    use proptest::prelude::*;

    fn peek(command: &Bytes) -> Option<MirrorControl> {
        MirrorControl::of(&table::peek(command)?)
    }

    #[test]
    fn copies_round_trip_and_offsets_must_ascend() {
        let batch = |base| Batch { base, timestamp: 9, count: 2, records: "some records".into() };
        let topic = Bytes::from_static(b"t").try_into().unwrap();
        let copy = CopyRecords { topic, id: 7, next: 3, batches: vec![batch(3), batch(9)] };
        assert_eq!(table::peek(&copy.request().unwrap()), Some(copy.clone()));
        for batches in [vec![], vec![batch(2)], vec![batch(9), batch(3)], vec![batch(3), batch(4)]]
        {
            let bytes = CopyRecords { batches, ..copy.clone() }.request().unwrap();
            assert_eq!(table::peek::<CopyRecords>(&bytes), None);
        }
    }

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
            MirrorAction::Begin { aside: None, options: TopicOptions::default() },
            MirrorAction::Begin { aside: Some("old".into()), options: TopicOptions::default() },
            MirrorAction::Advance { first: 1, next: 2 },
            MirrorAction::Cursors { cursors: vec![("c".into(), 4)], groups: vec!["g".into()] },
            MirrorAction::Group(group.clone()),
            MirrorAction::Place(group),
            MirrorAction::Promote { next: 9 },
            MirrorAction::Restore { from: "old".into(), aside: "new".into() },
        ] {
            let control = MirrorControl { topic: "t".into(), id: 7, action };
            let bytes = control.encode();
            assert_eq!(peek(&bytes.slice(..bytes.len() - 1)), None);
            assert_eq!(peek(&bytes), Some(control));
        }
    }

    proptest! {
        /// Arbitrary client input is decoded or rejected without panicking.
        #[test]
        fn no_bytes_panic(bytes in prop::collection::vec(0..8_u8, 0..80)) {
            let command = [&[13, 1, b't'][..], &bytes].concat();
            drop(peek(&Bytes::from(command)));
        }
    }
}
