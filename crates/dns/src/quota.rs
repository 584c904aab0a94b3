//! A quota of permits, for example for connections, that no client can use up at the expense of
//! others.
//!
//! A request always gets a permit. A client at its own limit loses its oldest one; if all are
//! taken, the client with the most does. So idle permits, under one identity or many, block nobody.

use netpipe_base::lock_ignoring_poison;
use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::hash::Hash;
use std::sync::{Arc, Mutex};

use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

pub struct PerClientQuota<K> {
    per_client: usize,
    total: usize,
    /// The free capacity. An evicted permit keeps its share until it is dropped and its files are
    /// closed.
    free: Arc<Semaphore>,
    active: Arc<Mutex<ActivePermits<K>>>,
}

/// The active permits of each client, by sequence number. Dropping a permit's sender evicts the
/// permit.
struct ActivePermits<K> {
    by_client: HashMap<K, BTreeMap<u64, oneshot::Sender<()>>>,
    count: usize,
    last_number: u64,
}

pub struct QuotaPermit<K: Hash + Eq + Copy> {
    active: Arc<Mutex<ActivePermits<K>>>,
    client: K,
    /// The permit's sequence number; an older permit has a lower one.
    number: u64,
    evicted: oneshot::Receiver<()>,
    /// The permit's share of the total capacity. `None` while `acquire` waits for it.
    capacity_share: Option<OwnedSemaphorePermit>,
}

impl<K: Hash + Eq + Copy> ActivePermits<K> {
    /// Removes a permit if it is still active. This drops its sender, which evicts the permit.
    fn remove(&mut self, client: K, number: u64) {
        if let Some(permits) = self.by_client.get_mut(&client) {
            let removed = permits.remove(&number);
            if removed.is_some() {
                self.count -= 1;
            }
            if permits.is_empty() {
                self.by_client.remove(&client);
            }
        }
    }

    fn oldest_permit_of_client(&self, client: K) -> Option<(K, u64)> {
        Some((client, *self.by_client.get(&client)?.keys().next()?))
    }

    /// In a tie, the client with the oldest permit is chosen.
    fn oldest_permit_of_busiest_client(&self) -> Option<(K, u64)> {
        let (client, _) = self
            .by_client
            .iter()
            .max_by_key(|&(_, permits)| (permits.len(), Reverse(permits.keys().next())))?;
        self.oldest_permit_of_client(*client)
    }
}

impl<K: Hash + Eq + Copy> PerClientQuota<K> {
    pub fn new(per_client: usize, total: usize) -> Self {
        let total = total.max(1);
        let active = ActivePermits { by_client: HashMap::new(), count: 0, last_number: 0 };
        Self {
            per_client,
            total,
            free: Arc::new(Semaphore::new(total)),
            active: Arc::new(Mutex::new(active)),
        }
    }

    /// Returns a permit for `client`, evicting an older permit if necessary. The only wait is for
    /// an evicted permit to be dropped.
    pub async fn acquire(&self, client: K) -> QuotaPermit<K> {
        let mut permit = self.add_permit_evicting_oldest(client);
        permit.capacity_share = Arc::clone(&self.free).acquire_owned().await.ok();
        permit
    }

    fn add_permit_evicting_oldest(&self, client: K) -> QuotaPermit<K> {
        let mut active = lock_ignoring_poison(&self.active);
        let client_count = active.by_client.get(&client).map_or(0, BTreeMap::len);
        let victim = if client_count >= self.per_client {
            active.oldest_permit_of_client(client)
        } else if active.count >= self.total {
            active.oldest_permit_of_busiest_client()
        } else {
            None
        };
        if let Some((client, number)) = victim {
            active.remove(client, number);
        }

        active.count += 1;
        active.last_number += 1;
        let number = active.last_number;
        let (evict, evicted) = oneshot::channel();
        let permits = active.by_client.entry(client).or_default();
        permits.insert(number, evict);
        QuotaPermit {
            active: Arc::clone(&self.active),
            client,
            number,
            evicted,
            capacity_share: None,
        }
    }
}

impl<K: Hash + Eq + Copy> QuotaPermit<K> {
    /// Runs `work` and returns its result, or `None` if the permit is evicted first.
    pub async fn run_until_evicted<T>(mut self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            _ = &mut self.evicted => None,
            output = work => Some(output),
        }
    }
}

impl<K: Hash + Eq + Copy> Drop for QuotaPermit<K> {
    fn drop(&mut self) {
        lock_ignoring_poison(&self.active).remove(self.client, self.number);
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot::error::TryRecvError;

    use super::{PerClientQuota, lock_ignoring_poison};

    /// Acquires a permit for each character of `clients`, in order, and returns the string with `-`
    /// for each permit that was evicted.
    fn simulate_evictions(clients: &str) -> String {
        let quota = PerClientQuota::new(3, 4);
        let permits: Vec<_> =
            clients.chars().map(|client| quota.add_permit_evicting_oldest(client)).collect();
        let survivors = permits.into_iter().map(|mut permit| match permit.evicted.try_recv() {
            Err(TryRecvError::Empty) => permit.client,
            _ => '-',
        });
        let survivors = survivors.collect();

        let active = lock_ignoring_poison(&quota.active);
        assert_eq!((active.count, active.by_client.len()), (0, 0));
        survivors
    }

    #[test]
    fn the_busiest_client_loses_its_oldest_permit() {
        assert_eq!(simulate_evictions("aaaaa"), "--aaa");
        assert_eq!(simulate_evictions("baaaaa"), "b--aaa");
        assert_eq!(simulate_evictions("baaac"), "b-aac");
        assert_eq!(simulate_evictions("abcdef"), "--cdef");
    }
}
