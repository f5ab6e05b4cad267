//! Keys that make a write safe to repeat, and the outcome of an earlier write.

pub use zmesh_client::replica::session::{IdempotencyKey, Inquiry};
