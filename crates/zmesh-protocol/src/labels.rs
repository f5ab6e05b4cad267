//! Labels: what a node announces about itself.
//!
//! Pure.

use std::collections::BTreeMap;

/// Maximum number of labels that a node may announce.
pub const LABELS_MAX: usize = 64;

/// Maximum length of a label's name or value.
pub const LABEL_BYTES_MAX: usize = 256;

/// Name-value pairs that a node announces about itself, such as `role` = `math`.
///
/// Names that start with `_` are reserved for the system.
pub type Labels = BTreeMap<String, String>;
