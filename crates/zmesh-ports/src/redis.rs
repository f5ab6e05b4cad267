//! Shell: The Redis port. docs/reference/redis.md describes what it supports.
//!
//! A [`session`] reads commands from its [`socket`]. Key commands go to the [`store`] in batches
//! and run on every replica; commands for [`topics`] and [`channels`] go to the log and the mesh;
//! the rest are handled locally.

mod all_clients;
mod channels;
mod clients;
mod decoder;
mod health;
mod info;
mod introspection;
mod notifications;
mod outage;
mod port;
mod primary;
mod replicas;
mod request;
mod scalars;
mod scripts;
mod sentinel;
mod session;
mod shared;
mod slow_log;
mod socket;
mod statistics;
mod store;
mod topics;
mod transaction;
mod waiters;

use std::collections::VecDeque;

use bytes::Bytes;
pub use decoder::{Decoder, Scanned};
use parking_lot::Mutex;
pub(crate) use port::Redis;
pub use store::Store;

use crate::kv::redis::script_cache::name_of;
use crate::transport::Address;

/// How a Redis port reports an outage, and what it tells the clients of Sentinel.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct RedisOptions {
    /// The TCP address that Sentinel clients get for this port. Its host may be a name, and the
    /// port number 0 stands for the port's own. The default is the address that the port listens on.
    pub advertise: Option<Address>,
    /// The master names that `SENTINEL MASTERS` lists, besides `mymaster` and the cluster's name.
    pub master_names: Vec<String>,
    /// Whether only the port that Sentinel names has the role `master`. The others still accept
    /// writes.
    pub has_one_primary: bool,
    /// Whether a command fails early in an outage, with `TRYAGAIN` or `UNCERTAIN`. Otherwise it
    /// waits, and then gets `LOADING` or a closed connection, which clients of Redis recover from.
    pub has_explicit_errors: bool,
}

const SOURCES_MAX: usize = 64;

const SOURCE_BYTES_MAX: usize = 16 << 10;

/// The scripts with their names, newest first.
#[derive(Default)]
struct Sources(Mutex<VecDeque<(String, Bytes)>>);

impl Sources {
    fn get(&self, name: &[u8]) -> Option<Bytes> {
        let sources = self.0.lock();
        sources.iter().find(|it| name.eq_ignore_ascii_case(it.0.as_bytes())).map(|it| it.1.clone())
    }

    /// Keeps a script and returns its name, unless it is too large.
    fn insert(&self, source: &[u8]) -> Option<String> {
        let name = (source.len() <= SOURCE_BYTES_MAX).then(|| name_of(source))?;
        let mut sources = self.0.lock();
        sources.retain(|it| it.0 != name);
        sources.truncate(SOURCES_MAX - 1);
        sources.push_front((name.clone(), Bytes::copy_from_slice(source)));
        Some(name)
    }

    fn clear(&self) {
        self.0.lock().clear();
    }
}
