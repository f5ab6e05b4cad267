//! How a member serves copies of its whole cluster: standbys, comparisons and dumps.
//!
//! The member takes a [`cut`] across all Raft groups. Its [`service`] then keeps a session for each
//! reader, whose pages carry the [`changes`] between cuts, or their [`digests`]. The other end of a
//! session is a [`reader`], or the [`held`] cut of a dump. `docs/internals/copies.md` has the design.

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
