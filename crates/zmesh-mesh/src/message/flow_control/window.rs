//! Shell: Flow-control windows, which limit the unacknowledged ticks per receiver and subject.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use zmesh_base::limit::UNACKNOWLEDGED_TICKS;
use zmesh_base::{Incarnation, NodeId};

/// A tick takes one more permit for each multiple of this payload size.
const PERMIT_BYTES: usize = 16 * 1024;

/// The windows of all receivers and subjects.
#[derive(Debug, Default)]
pub(crate) struct Windows(Mutex<BTreeMap<WindowKey, Arc<FlowWindow>>>);

/// A peer and a subject.
type WindowKey = (NodeId, Box<str>);

/// The window for the ticks of one subject to one peer.
#[derive(Debug)]
pub(crate) struct FlowWindow {
    pub(crate) permits: Arc<Semaphore>,
    /// The incarnation of the peer that was probed, and whether it acknowledges flow-controlled
    /// ticks.
    pub(crate) supports_acks: Mutex<Option<(Incarnation, bool)>>,
}

impl Windows {
    pub(crate) fn of(&self, peer: &NodeId, subject: &str) -> Arc<FlowWindow> {
        let mut windows = self.0.lock();
        let key = (peer.clone(), subject.into());
        if let Some(window) = windows.get(&key) {
            return Arc::clone(window);
        }
        // Remove idle windows whenever the number of windows doubles.
        if windows.len() >= 64 && windows.len().is_power_of_two() {
            windows.retain(|_, window| {
                window.permits.available_permits() < UNACKNOWLEDGED_TICKS as usize
            });
        }
        let permits = Arc::new(Semaphore::new(UNACKNOWLEDGED_TICKS as usize));
        let window = Arc::new(FlowWindow { permits, supports_acks: Mutex::default() });
        windows.insert(key, Arc::clone(&window));
        window
    }
}

/// The number of permits that a payload takes.
pub(crate) fn permits_for(bytes: usize) -> u32 {
    u32::try_from(1 + bytes / PERMIT_BYTES)
        .unwrap_or(UNACKNOWLEDGED_TICKS)
        .min(UNACKNOWLEDGED_TICKS)
}
