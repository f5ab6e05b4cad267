//! The [details](IndexDetail) of a subject index, as a dump has them.
//!
//! Pure.

use super::line::{Blob, DetailLine};
use super::subjects::{blobs, byte_strings};
use crate::log::subjects::SubjectFilter;
use crate::log::subjects::details::{DumpedId, IndexDetail};

pub(super) fn detail_of(line: DetailLine) -> Result<IndexDetail, String> {
    let detail = match line {
        DetailLine::Head { created, last_time, last_id } => {
            IndexDetail::Head { created, last_time, last_id: last_id.bytes()? }
        }
        DetailLine::Ids(ids) => {
            let ids = ids
                .into_iter()
                .map(|(hash, offset, time)| Some(DumpedId { hash: hash_of(&hash)?, offset, time }));
            IndexDetail::Ids(ids.collect::<Option<_>>().ok_or("the hash of an id is invalid")?)
        }
        DetailLine::Dues(dues) => IndexDetail::Dues(dues),
        DetailLine::Expired(subjects) => IndexDetail::Expired(byte_strings(subjects)?),
        DetailLine::Purge { filter, offsets } => {
            IndexDetail::Purge { filter: SubjectFilter::new(byte_strings(filter)?), offsets }
        }
    };
    detail.is_valid().then_some(detail).ok_or_else(|| "the detail exceeds a limit".to_owned())
}

/// Returns `None` for the history of a consumer group, which is written in that consumer group's
/// line.
pub(super) fn detail_line(detail: IndexDetail) -> Option<DetailLine> {
    Some(match detail {
        IndexDetail::Head { created, last_time, last_id } => {
            DetailLine::Head { created, last_time, last_id: Blob::of(&last_id) }
        }
        IndexDetail::Ids(ids) => {
            let item = |DumpedId { hash: [high, low], offset, time }| {
                (format!("{high:016x}{low:016x}"), offset, time)
            };
            DetailLine::Ids(ids.into_iter().map(item).collect())
        }
        IndexDetail::Dues(dues) => DetailLine::Dues(dues),
        IndexDetail::Expired(subjects) => DetailLine::Expired(blobs(&subjects)),
        IndexDetail::Purge { filter, offsets } => {
            DetailLine::Purge { filter: blobs(filter.patterns()), offsets }
        }
        IndexDetail::Group { .. } => return None,
    })
}

fn hash_of(text: &str) -> Option<[u64; 2]> {
    let (high, low) = text.split_at_checked(16)?;
    Some([u64::from_str_radix(high, 16).ok()?, u64::from_str_radix(low, 16).ok()?])
}
