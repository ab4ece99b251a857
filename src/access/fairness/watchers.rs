//! The places of clients that watch a node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::crowding::{self, Holding};
use super::holder::Holder;
use super::shortage::{Pool, Shortage};

/// The most watchers of a node.
const WATCHERS_MAX: usize = 10_000;

/// The watchers of a node. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Watchers {
    limit: usize,
    places: Arc<Mutex<WatcherTable>>,
    pub(super) shortage: Shortage,
}

#[derive(Default)]
struct WatcherTable {
    taken: BTreeMap<u64, (Holder, CancellationToken)>,
    next: u64,
}

/// The place of one watcher, until this is dropped.
pub(crate) struct WatcherPlace {
    places: Arc<Mutex<WatcherTable>>,
    number: u64,
    /// Cancelled when the place has gone to another client.
    pub(crate) lost: CancellationToken,
}

impl Watchers {
    /// Watchers keep their connections open, so their limit leaves some of the `connections` to pulls and pushes.
    pub(super) fn within(connections: usize) -> Self {
        let limit = WATCHERS_MAX.min(connections - connections / 8);
        Self { limit, places: Arc::default(), shortage: Shortage::of(Pool::Watchers) }
    }

    /// Takes a free place, or else one of a client that has more. `None` if there is no such client.
    pub(crate) fn take(&self, holder: &Holder) -> Option<WatcherPlace> {
        let mut table = self.places.lock();
        if table.taken.len() >= self.limit {
            // A watcher loses nothing when it is ended, because it continues from its last event.
            let open: Vec<_> = table.taken.values().map(|(of, _)| Holding::new(of, Some(Duration::ZERO))).collect();
            let position = crowding::displaced(&open, holder, |_| false, &self.shortage)?;
            let number = *table.taken.keys().nth(position)?;
            table.taken.remove(&number)?.1.cancel();
        }
        let number = table.next;
        let lost = CancellationToken::new();
        table.next += 1;
        table.taken.insert(number, (holder.clone(), lost.clone()));
        Some(WatcherPlace { places: self.places.clone(), number, lost })
    }
}

impl Drop for WatcherPlace {
    fn drop(&mut self) {
        self.places.lock().taken.remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_takes_places_from_another_until_both_have_as_many() {
        let watchers = Watchers::within(4);
        let take = |name: &str| (0..9).filter_map(|_| watchers.take(&Holder::Account(name.into()))).collect::<Vec<_>>();
        let first = take("ci");
        let second = take("alice");
        assert_eq!((first.len(), second.len()), (4, 2));
        assert_eq!(first.iter().filter(|place| place.lost.is_cancelled()).count(), 2);
        drop(second);
        assert_eq!(take("ci").len(), 2);
    }
}
