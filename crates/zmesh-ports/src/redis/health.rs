//! Shell: Whether the port is of use to a client, which health checks and Sentinel clients ask.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::sleep;
use zmesh_node::__private::{has_leader, is_catching_up, is_stalled};

use super::clients::Clients;
use crate::kv::redis::reply::{Answer, Error, ErrorClass, require};
use crate::replica::Client;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// After how many polls without progress the port is down. An election takes less.
const DOWN_POLLS: u32 = 12;
/// After how many it disconnects its clients, including those that it has just given its address.
const DISCONNECT_POLLS: u32 = DOWN_POLLS + 4;
const DOWN: Error = Error::classified(
    ErrorClass::Unavailable,
    "MASTERDOWN this node reaches no leader, or cannot keep up with it: use another, and see \
     `zmesh status`",
);

#[derive(Debug, Default)]
pub(super) struct PortHealth {
    /// The number of polls since the last progress.
    polls: AtomicU32,
    /// Whether a client has asked for the primary. It asks again only if its connection ends.
    pub(super) has_sentinel_clients: AtomicBool,
}

impl PortHealth {
    pub(super) fn is_down(&self) -> bool {
        self.polls.load(Ordering::Relaxed) >= DOWN_POLLS
    }

    /// Whether it is not even about to be down.
    pub(super) fn is_fit(&self) -> bool {
        self.polls.load(Ordering::Relaxed) == 0
    }

    pub(super) fn check(&self) -> Answer<()> {
        require(!self.is_down(), DOWN)
    }

    /// Follows the store's progress. A mesh without a store still serves channels, so it is up.
    pub(super) async fn follow(&self, store: &Client, clients: &Mutex<Clients>) {
        let mut has_store = store.is_local();
        let mut polls = 0_u32;
        loop {
            sleep(POLL_INTERVAL).await;
            let is_led = has_leader(store);
            has_store |= is_led || !store.replicas().is_empty();
            let is_stuck = is_stalled(store);
            let is_fit = is_led && !is_stuck && !is_catching_up(store);
            polls = if is_fit || !has_store { 0 } else { polls.saturating_add(1) };
            self.polls.store(polls, Ordering::Relaxed);
            // A stall is a fault of this member, so any client is better off with another.
            let moves_clients = is_stuck || self.has_sentinel_clients.load(Ordering::Relaxed);
            if polls == DISCONNECT_POLLS && moves_clients {
                let cause = match (is_stuck, is_led) {
                    (true, _) => "stalled",
                    (false, true) => "catching up",
                    (false, false) => "no leader",
                };
                tracing::warn!("{cause}: disconnecting Redis clients, so that they fail over");
                clients.lock().disconnect_all();
            }
        }
    }
}
