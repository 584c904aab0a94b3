//! A bounded number of places, such as connections, that no client can take from another.
//!
//! A newcomer always gets a place. If its client has all that one may have, that client's oldest place
//! ends; if all are taken, the oldest of the client with the most. So whoever holds places idly, under
//! one name or under many, keeps nobody waiting.

use netpipe_base::lock_ignoring_poison;
use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::hash::Hash;
use std::sync::{Arc, Mutex};

use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

pub struct PerClientQuota<K> {
    each: usize,
    all: usize,
    /// A place that was told to end counts here until it has, and its files are closed.
    free: Arc<Semaphore>,
    held: Arc<Mutex<ActivePermits<K>>>,
}

/// The places of each client by their age. A place ends when its sender is dropped.
struct ActivePermits<K> {
    by_client: HashMap<K, BTreeMap<u64, oneshot::Sender<()>>>,
    count: usize,
    last: u64,
}

pub struct QuotaPermit<K: Hash + Eq + Copy> {
    held: Arc<Mutex<ActivePermits<K>>>,
    client: K,
    number: u64,
    ended: oneshot::Receiver<()>,
    permit: Option<OwnedSemaphorePermit>,
}

impl<K: Hash + Eq + Copy> ActivePermits<K> {
    fn remove(&mut self, client: K, number: u64) {
        if let Some(places) = self.by_client.get_mut(&client) {
            self.count -= usize::from(places.remove(&number).is_some());
            if places.is_empty() {
                self.by_client.remove(&client);
            }
        }
    }

    fn oldest_permit_of_client(&self, client: K) -> Option<(K, u64)> {
        Some((client, *self.by_client.get(&client)?.keys().next()?))
    }

    fn oldest_permit_of_busiest_client(&self) -> Option<(K, u64)> {
        let all = self.by_client.iter();
        let largest = all.max_by_key(|&(_, its)| (its.len(), Reverse(its.keys().next())))?;
        self.oldest_permit_of_client(*largest.0)
    }
}

impl<K: Hash + Eq + Copy> PerClientQuota<K> {
    /// So many places for each client, and in all.
    pub fn new(each: usize, all: usize) -> Self {
        let all = all.max(1);
        let held = ActivePermits {
            by_client: HashMap::new(),
            count: 0,
            last: 0,
        };
        Self {
            each,
            all,
            free: Arc::new(Semaphore::new(all)),
            held: Arc::new(Mutex::new(held)),
        }
    }

    /// Waits only for a place that ends to be dropped.
    pub async fn acquire(&self, client: K) -> QuotaPermit<K> {
        let mut place = self.add_permit_evicting_oldest(client);
        place.permit = Arc::clone(&self.free).acquire_owned().await.ok();
        place
    }

    fn add_permit_evicting_oldest(&self, client: K) -> QuotaPermit<K> {
        let mut held = lock_ignoring_poison(&self.held);
        let own = held.by_client.get(&client).map_or(0, BTreeMap::len);
        let ends = match (own >= self.each, held.count >= self.all) {
            (true, _) => held.oldest_permit_of_client(client),
            (false, true) => held.oldest_permit_of_busiest_client(),
            (false, false) => None,
        };
        if let Some((client, number)) = ends {
            held.remove(client, number);
        }
        held.count += 1;
        held.last += 1;
        let number = held.last;
        let (end, ended) = oneshot::channel();
        let places = held.by_client.entry(client).or_default();
        places.insert(number, end);
        QuotaPermit {
            held: Arc::clone(&self.held),
            client,
            number,
            ended,
            permit: None,
        }
    }
}

impl<K: Hash + Eq + Copy> QuotaPermit<K> {
    /// Does the work; none if the place has gone to a newcomer first.
    pub async fn run_until_evicted<T>(mut self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            _ = &mut self.ended => None,
            done = work => Some(done),
        }
    }
}

impl<K: Hash + Eq + Copy> Drop for QuotaPermit<K> {
    fn drop(&mut self) {
        lock_ignoring_poison(&self.held).remove(self.client, self.number);
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot::error::TryRecvError;

    use super::{PerClientQuota, lock_ignoring_poison};

    /// The clients in the order in which they come, with `-` for each place that has ended.
    fn simulate_evictions(clients: &str) -> String {
        let quota = PerClientQuota::new(3, 4);
        let places: Vec<_> = clients
            .chars()
            .map(|client| quota.add_permit_evicting_oldest(client))
            .collect();
        let left = places.into_iter().map(|mut it| match it.ended.try_recv() {
            Err(TryRecvError::Empty) => it.client,
            _ => '-',
        });
        let left = left.collect();
        let held = lock_ignoring_poison(&quota.held);
        assert_eq!((held.count, held.by_client.len()), (0, 0));
        left
    }

    #[test]
    fn who_has_the_most_gives_way() {
        assert_eq!(simulate_evictions("aaaaa"), "--aaa");
        assert_eq!(simulate_evictions("baaaaa"), "b--aaa");
        assert_eq!(simulate_evictions("baaac"), "b-aac");
        assert_eq!(simulate_evictions("abcdef"), "--cdef");
    }
}
