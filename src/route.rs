//! Peer selection: filters and load-balancing strategies.
//!
//! A [`Filter`] selects peers by what they announce. A [`Chooser`] picks one of the matching peers,
//! using the strategy that a [`Choice`] names. Filters and choosers see a peer only as a
//! [`Candidate`].
//!
//! Pure: randomness is passed in, and equal inputs give equal choices.

pub use zmesh_mesh::message::peer_choice::{Choice, Filter, InvalidFilter};
