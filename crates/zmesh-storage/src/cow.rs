//! Copy-on-write collections: clones share memory, and a change copies only the part that it
//! touches.
//!
//! A snapshot is written from such clones while the state continues to change.

mod map;
mod queue;
mod set;
mod sort_key;

pub use map::{Map, MapPath, Range};
pub use queue::Queue;
pub use set::SortedSet;
pub use sort_key::SortKey;
