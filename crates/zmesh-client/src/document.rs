//! Shared documents: several programs hold the same JSON value, edit it, and see each other's
//! changes.
//!
//! The page of `zmesh::document` describes it for users.

mod changes;
mod client;
mod difference;
mod error;
mod follower;
mod holder;
mod json;
mod numbers;
mod patch;
mod places;
mod record;

pub use changes::Changes;
pub use client::{DOCUMENTS_MAX, Document, Documents, Edit, Listed};
pub use error::{Conflict, Error};
pub use holder::{CHANGES_KEPT, Change, View};
pub use json::{DOCUMENT_BYTES_MAX, NESTING_MAX, Unfit, parse};
pub use patch::OPERATIONS_MAX;
