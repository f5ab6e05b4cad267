//! Shell: A handle to one key, whose name may come from a borrowed string.

use std::time::Duration;

use bytes::Bytes;

use super::{Add, Clear, Error, Get, KeyRange, Kv, Set, WatchFrom};

/// One key of the store, created by [`Kv::key`].
///
/// It converts into the key's name, also by reference. So it can be passed wherever a key is expected,
/// any number of times.
///
/// # Examples
///
/// ```
/// use zmesh::kv::{Condition, Error, Kv, Operation};
///
/// async fn register(kv: &Kv, user: &str) -> Result<(), Error> {
///     let key = kv.key(user);
///     kv.txn().when(Condition::absent(&key)).then(Operation::set(&key, "new")).await?;
///     assert!(key.get().await?.is_some());
///     Ok(())
/// }
/// ```
#[derive(Clone, Debug)]
pub struct KeyRef<'a> {
    kv: &'a Kv,
    name: Bytes,
}

impl Kv {
    /// Returns a handle to a key. The name is copied, so it can be a borrowed `&str` or `&String`.
    pub fn key(&self, name: impl AsRef<[u8]>) -> KeyRef<'_> {
        KeyRef { kv: self, name: Bytes::copy_from_slice(name.as_ref()) }
    }
}

impl KeyRef<'_> {
    /// Reads the key, as [`Kv::get`] does.
    pub fn get(&self) -> Get {
        self.kv.get(self)
    }

    /// Sets the key, as [`Kv::set`] does. The value is copied.
    pub fn set(&self, value: impl AsRef<[u8]>) -> Set {
        self.kv.set(self, Bytes::copy_from_slice(value.as_ref()))
    }

    /// Adds to the counter, as [`Kv::add`] does.
    pub fn add(&self, delta: i64) -> Add {
        self.kv.add(self, delta)
    }

    /// Deletes the key, as [`Kv::delete`] does.
    pub fn delete(&self) -> Clear {
        self.kv.delete(self)
    }

    /// Sets the key's TTL, and returns whether the key exists.
    ///
    /// # Errors
    ///
    /// As [`Kv::expire`].
    pub async fn expire(&self, ttl: Duration) -> Result<bool, Error> {
        self.kv.expire(self, ttl).await
    }

    /// Watches the key, as [`Kv::watch`] does.
    pub fn watch(&self) -> WatchFrom {
        self.kv.watch(KeyRange::key(self))
    }
}

impl From<&KeyRef<'_>> for Bytes {
    fn from(key: &KeyRef<'_>) -> Self {
        key.name.clone()
    }
}

impl From<KeyRef<'_>> for Bytes {
    fn from(key: KeyRef<'_>) -> Self {
        key.name
    }
}
