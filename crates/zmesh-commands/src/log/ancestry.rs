//! The topics from which a topic was restored.
//!
//! A restore keeps the offsets of a topic, but not its cluster or its id. So the topic remembers its
//! ancestors, by which bookmarks stay valid and a restore recognizes the records that it already has.
//!
//! Pure.

use bytes::{Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::codec::{Encoding, Malformed, Wire};

/// The most ancestors that a topic remembers.
pub const ANCESTORS_MAX: usize = 16;

/// A topic whose records below `end` are those of its descendant.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize, Wire)]
#[serde(deny_unknown_fields)]
pub struct TopicAncestor {
    /// The id of its Raft group.
    #[wire(with = AsNumber)]
    pub cluster: Uuid,
    /// Its id there.
    pub id: u64,
    /// Its next offset when it was copied.
    pub end: u64,
}

struct AsNumber;

impl Encoding<Uuid> for AsNumber {
    type Error = Malformed;

    fn size(_: &Uuid) -> usize {
        size_of::<u128>()
    }

    fn write(id: &Uuid, out: &mut BytesMut) {
        id.as_u128().write(out);
    }

    fn read(input: &mut Bytes) -> Result<Uuid, Malformed> {
        u128::read(input).map(Uuid::from_u128)
    }
}

/// The offset up to which two topics have the same records. Each list begins with the topic itself.
pub fn common_end(one: &[TopicAncestor], other: &[TopicAncestor]) -> u64 {
    let shared = one.iter().filter_map(|one| {
        let other = other.iter().find(|it| (it.cluster, it.id) == (one.cluster, one.id))?;
        Some(one.end.min(other.end))
    });
    shared.max().unwrap_or(0)
}
