//! Collections that copy on write: a clone shares their memory, and a change copies only the part that it touches.
//!
//! A snapshot is written from such clones while the state goes on changing.

mod map;
mod queue;

pub use map::{Map, Range};
pub use queue::Queue;
