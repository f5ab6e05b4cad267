//! Shared documents: several programs hold the same JSON, change it, and see each other's changes.
//!
//! [`Documents`] opens a [`Document`], which is a copy that follows all others. A change is a JSON Patch
//! (RFC 6902). The store decides the order: a change is written together with the number of the version on
//! which it was made, and only if that is still the last one. So the host of a document is the leader of the
//! store; when it dies, another one takes its place, and every acknowledged change is there.
//!
//! Who was second sees what came in between. If that concerns other parts of the document, the change is made
//! on top of it. Otherwise it is refused, and [`Conflict`] says what it lost to.
//!
//! docs/guide/documents.md has the rules, the limits, and what lies in the store, for clients in other languages.
//!
//! # Examples
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use serde_json::{Value, json};
//! use zmesh::document::Documents;
//!
//! # let cluster = zmesh::testing::TestCluster::start(1).await?;
//! # let node = cluster.client();
//! let documents = Documents::new(node);
//! let (ada, bob) = (documents.open("plan").await?, documents.open("plan").await?);
//! let mut seen_by_bob = bob.changes();
//!
//! ada.set(&json!({ "title": "Plan A", "tasks": [] })).await?;
//! ada.patch(json!([{ "op": "add", "path": "/tasks/-", "value": "write it down" }])).await?;
//! ada.change(|plan: &mut Value| plan["title"] = json!("Plan B")).await?;
//!
//! for _ in 0..3 {
//!     let change = seen_by_bob.next().await?;
//!     println!("{} made version {}: {}", change.from, change.version, change.patch);
//! }
//! assert_eq!(*bob.view()?.value, json!({ "title": "Plan B", "tasks": ["write it down"] }));
//! # Ok(()) }
//! ```

mod changes;
mod client;
mod difference;
mod error;
mod follower;
mod holder;
mod json;
mod patch;
mod places;
mod record;

pub use changes::Changes;
pub use client::{DOCUMENTS_MAX, Document, Documents, Edit, Listed};
pub use error::{Conflict, Error};
pub use holder::{CHANGES_KEPT, Change, View};
pub use json::{DOCUMENT_BYTES_MAX, NESTING_MAX, Unfit, parse};
pub use patch::OPERATIONS_MAX;
