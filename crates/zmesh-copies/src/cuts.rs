//! How a member serves copies of its whole cluster: standbys, comparisons and dumps.
//!
//! The member takes a [`cut`] across all Raft groups. Its [`service`] keeps a session for each
//! reader, and sends it pages with the [`changes`] between cuts or the [`digests`] of one cut. The
//! client of a session is a [`reader`] or, for a dump, a [`held`] cut. `docs/internals/copies.md`
//! has the design.

// Shell: this module does I/O.

mod changes;
mod cut;
mod digests;
pub(crate) mod held;
pub(crate) mod note;
mod pages;
pub(crate) mod reader;
mod service;
pub(crate) mod wire;

pub use service::CopyService;
