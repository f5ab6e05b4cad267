//! Shell: A state of the store that stays readable however many writes follow.
//!
//! Every replica keeps a copy-on-write clone of the store for a pin. The clone is not part of the
//! replicated state: a replica that restarts loses it, and then reads from its history.

use std::time::Duration;

use zmesh_base::{Time, erased, internals};
use zmesh_commands::kv::KeyRange;
use zmesh_commands::kv::command::LogTime;
use zmesh_commands::kv::command::replies::Pinned;
use zmesh_commands::kv::table::{PinState, UnpinState};
use zmesh_mesh::internals::*;
use zmesh_protocol::codec::Row;

use super::{Kv, List, Revision};
use crate::kv::error::Error;

/// How often a pin is renewed. Replicas keep it much longer.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(60);

/// A pinned state of the store.
#[derive(Clone, Debug)]
pub struct StoreSnapshot {
    kv: Kv,
    /// `None` if the state could not be pinned, and is readable only while the history has it.
    id: Option<u64>,
    renewed: Time,
    /// The revision of the state. Earlier revisions that the history had then stay readable too.
    pub revision: Revision,
    /// The time of the state. Before the store's first command, it is this node's wall clock.
    pub time: LogTime,
}

#[internals]
impl Kv {
    /// Pins the current state. A store that accepts no writes cannot pin it, and relies on its
    /// history.
    #[internal]
    #[erased]
    pub(crate) async fn snapshot(&self) -> Result<StoreSnapshot, Error> {
        let kv = self.pinned().await?;
        let node = self.client.node();
        let usage = kv.usage().await?;
        let id = node.unique_id();
        let pinned = kv.pin(id).await;
        let unpinned = || {
            let now = if usage.time.now > 0 { usage.time.now } else { node.wall().unix_ms() };
            Pinned { revision: usage.state.revision, time: LogTime { now, ..usage.time } }
        };
        let Pinned { revision: number, time } = pinned.unwrap_or_else(unpinned);
        let revision = Revision { cluster: kv.client.cluster(), number };
        Ok(StoreSnapshot {
            kv,
            id: pinned.map(|_| id),
            renewed: node.clock().now(),
            revision,
            time,
        })
    }

    async fn pin(&self, id: u64) -> Option<Pinned> {
        let command = PinState { id }.request().ok()?;
        let (_, applied) = self.client.clone().at_most_once().command(command).await.ok()?;
        PinState::response(&applied.response)
    }
}

impl StoreSnapshot {
    /// Lists the rows in a range.
    pub fn rows(&self, range: KeyRange) -> List {
        // Revision 0 would select the current state, whereas a store at that revision is empty.
        let range = if self.revision.number == 0 { KeyRange::between("1", "0") } else { range };
        self.kv.rows().list(range).at(self.revision)
    }

    /// Renews the pin if that is due. Call it between reads.
    pub async fn keep_alive(&mut self) {
        let now = self.kv.client.node().clock().now();
        if let Some(id) = self.id.filter(|_| now - self.renewed >= RENEWAL_INTERVAL) {
            self.renewed = now;
            self.kv.pin(id).await;
        }
    }

    /// Releases the pin. This is best effort, because the pin would expire anyway.
    pub async fn release(self) {
        if let Some(Ok(command)) = self.id.map(|id| UnpinState { id }.request()) {
            drop(self.kv.client.at_most_once().command(command).await);
        }
    }
}
