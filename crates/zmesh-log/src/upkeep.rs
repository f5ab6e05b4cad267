//! What the leader needs of the state machine to maintain the log. Its tasks are in `zmesh-server`.
//!
//! Pure.

pub mod cleaner;

pub use crate::index::key_offsets::{KEYS_MAX, Latest};
pub use crate::machine::key_scans::KeyScan;
pub use crate::machine::paging::{QUERY as PAGING_QUERY, commands as paging_commands};
pub use crate::topic::indexed::TRIM_DELAY_MS;
pub use crate::topic::queue::{PinnedQueue, SHORTAGE_HALVINGS};
