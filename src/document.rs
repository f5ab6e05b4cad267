//! Shared documents: several programs hold the same JSON value, edit it, and see each other's
//! changes.
//!
//! [`Documents`] opens a [`Document`], a local copy that stays in sync with all other copies. A
//! change is a JSON Patch (RFC 6902). The key-value store orders the changes: a change is written
//! only if the version that it is based on is still the latest. The store's leader therefore hosts
//! the document. If the leader fails, another member takes over and no acknowledged change is lost.
//!
//! A writer that loses a race receives the intervening changes. If they touch other parts of the
//! document, the writer's change is applied on top of them. Otherwise the change is rejected, and
//! [`Conflict`] describes the change that won.
//!
//! docs/guide/documents.md describes the rules, the limits, and the storage layout for clients in
//! other languages.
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
//! let ada = documents.open("plan").await?;
//! let bob = documents.open("plan").await?;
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

pub use zmesh_client::document::{
    Change, Changes, Conflict, Document, Documents, Edit, Error, Listed, Unfit, View, parse,
};
