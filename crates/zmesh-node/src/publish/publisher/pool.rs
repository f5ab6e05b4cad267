//! The memory in which a publisher keeps its ticks until they are acknowledged.
//!
//! All nodes share one pool, so a subscriber that lags may use what the others do not need. A
//! message for many nodes is kept once, and counts once.
//!
//! Pure.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use zmesh_base::NodeId;
use zmesh_base::limit::PUBLISHER_POOL_BYTES;
use zmesh_protocol::headers::Headers;
use zmesh_protocol::internals::*;

/// The send queues are this many times as large.
const QUEUE_FACTOR: usize = 32;

/// The size of the pool of a node whose send queues have `queue_total` bytes.
pub(in crate::publish) fn pool_bytes(queue_total: usize) -> usize {
    PUBLISHER_POOL_BYTES.max(queue_total / QUEUE_FACTOR)
}

#[derive(Debug, Default)]
pub(in crate::publish) struct TickPool {
    pub(in crate::publish) bytes_max: usize,
    used: Arc<AtomicUsize>,
    /// The bytes that were charged since all nodes were last asked for acknowledgements.
    pub(super) unasked: usize,
    contents: u64,
}

/// Bytes of the pool, which return when this is dropped.
#[derive(Debug)]
pub(super) struct PoolCharge {
    used: Arc<AtomicUsize>,
    pub(super) bytes: usize,
}

impl Drop for PoolCharge {
    fn drop(&mut self) {
        self.used.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// The part of a tick that is the same for all nodes.
#[derive(Debug, Default)]
pub(in crate::publish) struct TickContent {
    pub(in crate::publish) subject: &'static str,
    pub(in crate::publish) from: Option<NodeId>,
    /// The payload after the head of a node is `start`, followed by `tail`.
    pub(in crate::publish) start: Vec<u8>,
    pub(in crate::publish) tail: Bytes,
    pub(in crate::publish) headers: Headers,
    pub(in crate::publish) messages: u64,
}

/// Content that is charged to the pool while any node's tick refers to it.
#[derive(Debug)]
pub(in crate::publish) struct SharedContent {
    pub(in crate::publish) content: TickContent,
    /// Distinguishes it from all other contents.
    pub(super) number: u64,
    pub(super) charge: PoolCharge,
}

impl TickPool {
    pub(super) fn used(&self) -> usize {
        self.used.load(Ordering::Relaxed)
    }

    pub(super) fn charge(&mut self, bytes: usize) -> PoolCharge {
        self.used.fetch_add(bytes, Ordering::Relaxed);
        self.unasked += bytes;
        PoolCharge { used: Arc::clone(&self.used), bytes }
    }

    pub(in crate::publish) fn share(&mut self, content: TickContent) -> Arc<SharedContent> {
        let TickContent { start, tail, headers, .. } = &content;
        let bytes = start.len() + tail.len() + headers.as_bytes().len();
        let charge = self.charge(size_of::<SharedContent>() + bytes);
        self.contents += 1;
        Arc::new(SharedContent { content, number: self.contents, charge })
    }
}
