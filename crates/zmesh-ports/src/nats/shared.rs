//! Shell: The state shared by all connections of a NATS port.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::info::{ClientTransport, Info, Notice};
use super::jetstream::JetStream;
use super::router::Router;
use crate::access::Access;

/// What every session uses.
pub(super) struct Shared {
    pub(super) router: Arc<Router>,
    pub(super) jetstream: JetStream,
    pub(super) access: Access,
    pub(super) info: Info,
    pub(super) ping_interval: Duration,
    /// For each transport, the ports at which clients may reconnect.
    pub(super) urls: Mutex<[Vec<String>; 2]>,
}

impl Shared {
    pub(super) fn info_line(&self, notice: &Notice<'_>) -> Vec<u8> {
        self.info.line(notice, self.jetstream.is_enabled())
    }

    pub(super) fn urls(&self, transport: ClientTransport) -> Vec<String> {
        self.urls.lock()[transport as usize].clone()
    }
}
