//! The connection limit of a port.
//!
//! A new connection always gets a slot: if none is free, it replaces the oldest connection that has
//! not authenticated. Some slots are never given to authenticated connections, so health probes
//! also reach a saturated port.
//!
//! Pure.

use std::collections::BTreeMap;

use zmesh_base::limit::SPARE_CONNECTIONS;

/// The open connections. `T` is the handle with which an unauthenticated one is closed.
#[derive(Debug)]
pub(super) struct Slots<T> {
    admitted_max: usize,
    admitted: usize,
    /// The unauthenticated connections by id, which is their order of arrival.
    anonymous: BTreeMap<u64, T>,
    last_id: u64,
}

impl<T> Slots<T> {
    pub(super) fn new(admitted_max: usize) -> Self {
        Self { admitted_max, admitted: 0, anonymous: BTreeMap::new(), last_id: 0 }
    }

    /// Adds a connection. Returns its id, and the connection that it replaces, if any.
    pub(super) fn open(&mut self, handle: T) -> (u64, Option<T>) {
        let is_full = self.admitted + self.anonymous.len() >= self.admitted_max + SPARE_CONNECTIONS;
        let evicted = is_full.then(|| self.evict()).flatten();
        self.last_id += 1;
        self.anonymous.insert(self.last_id, handle);
        (self.last_id, evicted)
    }

    /// Removes the oldest unauthenticated connection.
    pub(super) fn evict(&mut self) -> Option<T> {
        self.anonymous.pop_first().map(|(_, handle)| handle)
    }

    /// Protects a connection from eviction. Fails with the limit if that is reached.
    pub(super) fn admit(&mut self, id: u64) -> Result<(), usize> {
        if self.admitted == self.admitted_max || self.anonymous.remove(&id).is_none() {
            return Err(self.admitted_max);
        }
        self.admitted += 1;
        Ok(())
    }

    /// Removes a connection that has ended.
    pub(super) fn close(&mut self, id: u64, was_admitted: bool) {
        self.anonymous.remove(&id);
        self.admitted -= usize::from(was_admitted);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_unauthenticated_connection_is_evicted() {
        let mut slots = Slots::new(2);
        let opened: Vec<_> = (0..SPARE_CONNECTIONS + 2).map(|number| slots.open(number)).collect();
        assert!(opened.iter().all(|(_, evicted)| evicted.is_none()));
        slots.admit(opened[0].0).unwrap();
        let (newest, evicted) = slots.open(usize::MAX);
        assert_eq!(evicted, Some(1));
        assert!(slots.admit(opened[1].0).is_err(), "it was evicted");
        slots.admit(newest).unwrap();
    }

    #[test]
    fn a_full_port_accepts_connections_but_admits_none_until_one_closes() {
        let mut slots = Slots::new(1);
        let first = slots.open(()).0;
        let second = slots.open(()).0;
        slots.admit(first).unwrap();
        assert_eq!(slots.admit(second), Err(1));
        slots.close(first, true);
        slots.admit(second).unwrap();
    }
}
