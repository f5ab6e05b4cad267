//! Whole keys, as dumps, restores and mirrors copy them: name, type, content and expiry together.
//!
//! [`PinnedView`] assembles them from the [rows](super::layout) of one revision, so it can read a
//! cluster of any release. [`Writer`] replaces them atomically, whatever their size.

mod key;
mod processed;
mod read;
mod write;

pub(crate) use key::{
    ElementsCost, Key, KeyContent, KeyRows, StoredElement, Trims, collection_cost, string_cost,
};
pub(crate) use read::{Keys, Pin, PinnedView, concurrently};
pub(crate) use write::{EditMark, STAGE_BYTES_MAX, Staged, Writer, expire_step, string_steps};
