//! A map from routes that is fastest for the route that was used last.
//!
//! A message looks up its route several times, and the next message usually has the same one. A hash
//! map would need a DoS-resistant hash, because unauthenticated peers choose the routing ids. A tree
//! is faster than that.
//!
//! Pure. Invariant: `places` has the position of each entry.

use std::collections::BTreeMap;

use zmesh_transport::transport::Route;

#[derive(Debug)]
pub(super) struct RouteMap<V> {
    entries: Vec<(Route, V)>,
    places: BTreeMap<Route, usize>,
    /// The position to try first. It need not exist.
    recent: usize,
}

impl<V> RouteMap<V> {
    #[inline]
    pub(super) fn get(&self, route: Route) -> Option<&V> {
        Some(&self.entries[self.place(route)?].1)
    }

    #[inline]
    pub(super) fn get_mut(&mut self, route: Route) -> Option<&mut V> {
        self.recent = self.place(route)?;
        Some(&mut self.entries[self.recent].1)
    }

    pub(super) fn get_or_insert_with(&mut self, route: Route, new: impl FnOnce() -> V) -> &mut V {
        self.recent = *self.places.entry(route).or_insert_with(|| {
            self.entries.push((route, new()));
            self.entries.len() - 1
        });
        &mut self.entries[self.recent].1
    }

    pub(super) fn remove(&mut self, route: Route) -> Option<V> {
        let place = self.places.remove(&route)?;
        let (_, value) = self.entries.swap_remove(place);
        if let Some((moved, _)) = self.entries.get(place) {
            self.places.insert(*moved, place);
        }
        debug_assert_eq!(self.places.len(), self.entries.len(), "each entry has its position");
        if self.entries.len() < self.entries.capacity() / 4 {
            self.entries.shrink_to_fit();
        }
        Some(value)
    }

    /// The routes, in order.
    pub(super) fn keys(&self) -> impl Iterator<Item = Route> {
        self.places.keys().copied()
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &V> {
        self.entries.iter().map(|(_, value)| value)
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    #[inline]
    fn place(&self, route: Route) -> Option<usize> {
        match self.entries.get(self.recent) {
            Some((recent, _)) if *recent == route => Some(self.recent),
            Some(_) | None => self.places.get(&route).copied(),
        }
    }
}

impl<V> Default for RouteMap<V> {
    fn default() -> Self {
        Self { entries: Vec::new(), places: BTreeMap::new(), recent: 0 }
    }
}

#[cfg(test)]
mod tests {
    use zmesh_transport::transport::RoutingId;

    use super::*;

    #[test]
    fn behaves_like_a_tree() {
        let mut map = RouteMap::default();
        let mut model = BTreeMap::new();
        let mut rng = fastrand::Rng::with_seed(1);
        for step in 0..10_000 {
            let route = Route::Downstream(RoutingId([rng.u8(..12); RoutingId::BYTES]));
            match rng.u8(..4) {
                0 => {
                    assert_eq!(
                        map.get_or_insert_with(route, || step),
                        model.entry(route).or_insert(step)
                    );
                }
                1 => assert_eq!(map.remove(route), model.remove(&route)),
                2 => assert_eq!(map.get_mut(route), model.get_mut(&route)),
                _ => assert_eq!(map.get(route), model.get(&route)),
            }
            assert!(map.keys().eq(model.keys().copied()));
            assert_eq!(map.values().sum::<i32>(), model.values().sum::<i32>());
        }
    }
}
