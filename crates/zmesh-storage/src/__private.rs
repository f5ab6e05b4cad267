//! What other crates of the workspace need. This is no API: any release may change it.

pub use crate::wal::reserve::ReservingDisk;
pub use crate::wal::segment::original_segment_name;
