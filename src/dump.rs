//! The open format for exporting and importing everything that a cluster stores.
//!
//! A dump is text with one JSON object per line; see
//! [docs/reference/dump.md](../../../docs/reference/dump.md). The last line holds counts and a
//! checksum, so a truncated or modified dump is detected before any of it is used. [`Export`]
//! writes a dump of a cluster, and [`Import`] restores one into another cluster.
//!
//! Pure: it uses only the reader or writer that it is given.

pub use zmesh_copies::dump::{
    Counts, DumpError, Export, ExportError, Header, Import, ImportError, Item, Progress, Reader,
    Report,
};
