//! Mirrors: continuous copies of a topic or a key prefix in another cluster.
//!
//! A [`Mirror`] copies from a source cluster to a target cluster as fast as both allow, and resumes
//! after any interruption. Records keep their offsets and timestamps. The copy is read-only for
//! other clients until [`promote`] turns it into an ordinary topic or ordinary keys.
//! A [`ClusterMirror`] copies all of a cluster. docs/operating/mirrors.md describes what is preserved.
//!
//! Invariant: the position is written atomically with the copied data, so a crash at any point
//! neither loses nor duplicates anything.

pub use zmesh_copies::mirror::{
    ClusterMirror, ClusterPromotion, Mirror, MirrorError, Promotion, Report, State, Status, What,
    get, promote, promote_all,
};
