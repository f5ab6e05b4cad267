//! Peer selection: which nodes get a message for any or all of them.
//!
//! A [`Filter`] selects peers by their ids and labels. If a message goes to only one of those, a
//! [`Choice`] names the strategy that picks it.

pub use zmesh_mesh::message::peer_choice::{Candidate, Choice, Filter, InvalidFilter};
