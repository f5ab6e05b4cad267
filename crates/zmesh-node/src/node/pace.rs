//! Shell: How many ticks whose senders wait for room are on their way, for each receiver and subject.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::id::{Incarnation, NodeId};

/// Ticks that the handlers of their receiver have not taken: enough to keep it busy while answers travel.
const PLACES: u32 = 64;
/// Bytes for which a tick takes one more place.
const PLACE_BYTES: usize = 16 * 1024;

/// See the [module](self).
#[derive(Debug, Default)]
pub(crate) struct Paces(Mutex<BTreeMap<Receiver, Arc<Pace>>>);

/// A peer and a subject.
type Receiver = (NodeId, Box<str>);

/// The ticks of one subject to one peer.
#[derive(Debug)]
pub(crate) struct Pace {
    pub(crate) places: Arc<Semaphore>,
    /// The life of the peer that was asked whether it answers such ticks, and what it said.
    pub(crate) answers: Mutex<Option<(Incarnation, bool)>>,
}

impl Paces {
    pub(crate) fn of(&self, peer: &NodeId, subject: &str) -> Arc<Pace> {
        let mut paces = self.0.lock();
        let key = (peer.clone(), subject.into());
        if let Some(pace) = paces.get(&key) {
            return Arc::clone(pace);
        }
        // Those without a tick on its way are swept when their number doubles.
        if paces.len() >= 64 && paces.len().is_power_of_two() {
            paces.retain(|_, pace| pace.places.available_permits() < PLACES as usize);
        }
        let places = Arc::new(Semaphore::new(PLACES as usize));
        let pace = Arc::new(Pace { places, answers: Mutex::default() });
        paces.insert(key, Arc::clone(&pace));
        pace
    }
}

/// How many places a payload takes.
pub(crate) fn places_for(bytes: usize) -> u32 {
    u32::try_from(1 + bytes / PLACE_BYTES).unwrap_or(PLACES).min(PLACES)
}
