//! What this process has counted and timed as a member, for its metrics.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use crate::MemberId;
use netpipe_store::OpResponse;

pub struct AtomicCounter(AtomicU64);

impl AtomicCounter {
    const fn new() -> Self {
        Self(AtomicU64::new(0))
    }

    pub fn add(&self, more: u64) {
        self.0.fetch_add(more, Relaxed);
    }

    pub fn get(&self) -> u64 {
        self.0.load(Relaxed)
    }

    /// Counts something for as long as the guard is there.
    pub fn increment_until_drop(&'static self) -> DecrementOnDrop {
        self.add(1);
        DecrementOnDrop(self)
    }
}

pub struct DecrementOnDrop(&'static AtomicCounter);

impl Drop for DecrementOnDrop {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Relaxed);
    }
}

/// How long things took: how many at most this long, for times of which each is twice the one before.
pub struct LatencyHistogram {
    /// The first of these, and how many there are.
    least: Duration,
    bounds: usize,
    counts: [AtomicU64; MAX_BUCKETS],
    all: AtomicU64,
    nanoseconds: AtomicU64,
}

const MAX_BUCKETS: usize = 16;

impl LatencyHistogram {
    const fn new(least: Duration, bounds: usize) -> Self {
        Self {
            least,
            bounds,
            counts: [const { AtomicU64::new(0) }; MAX_BUCKETS],
            all: AtomicU64::new(0),
            nanoseconds: AtomicU64::new(0),
        }
    }

    pub fn observe(&self, time: Duration) {
        for (_, count) in self.buckets().filter(|(bound, _)| time <= *bound) {
            count.fetch_add(1, Relaxed);
        }
        self.all.fetch_add(1, Relaxed);
        let time = u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        self.nanoseconds.fetch_add(time, Relaxed);
    }

    fn buckets(&self) -> impl Iterator<Item = (Duration, &AtomicU64)> {
        let bounds = (0..).map(|nth| self.least * (1 << nth));
        bounds.zip(&self.counts).take(self.bounds)
    }

    /// The bounds in seconds with their counts, the sum in seconds, and the number of all.
    pub fn snapshot(&self) -> (Vec<(f64, u64)>, f64, u64) {
        let bounds = self.buckets();
        let bounds = bounds.map(|(bound, count)| (bound.as_secs_f64(), count.load(Relaxed)));
        let sum = Duration::from_nanos(self.nanoseconds.load(Relaxed));
        (bounds.collect(), sum.as_secs_f64(), self.all.load(Relaxed))
    }
}

/// Of the log.
pub static LOG_SYNC_LATENCY: LatencyHistogram = LatencyHistogram::new(Duration::from_millis(1), 14);
/// Of the image of the state.
pub static DB_COMMIT_LATENCY: LatencyHistogram =
    LatencyHistogram::new(Duration::from_millis(1), 14);

pub static LEADER_CHANGES: AtomicCounter = AtomicCounter::new();
pub static PENDING_PROPOSALS: AtomicCounter = AtomicCounter::new();
pub static FAILED_PROPOSALS: AtomicCounter = AtomicCounter::new();
pub static CLIENT_BYTES_RECEIVED: AtomicCounter = AtomicCounter::new();
pub static CLIENT_BYTES_SENT: AtomicCounter = AtomicCounter::new();
pub static PUT_COUNT: AtomicCounter = AtomicCounter::new();
pub static DELETE_COUNT: AtomicCounter = AtomicCounter::new();
pub static RANGE_COUNT: AtomicCounter = AtomicCounter::new();
pub static TXN_COUNT: AtomicCounter = AtomicCounter::new();

/// Counts the operations of a request; one that has several is a transaction too.
pub fn count_txn_and_its_ops(done: &[OpResponse]) {
    TXN_COUNT.add(u64::from(increment_op_counters(done) > 1));
}

fn increment_op_counters(done: &[OpResponse]) -> usize {
    let each = done.iter().map(|one| {
        let count = match one {
            OpResponse::Put(_) => &PUT_COUNT,
            OpResponse::Delete(_) => &DELETE_COUNT,
            OpResponse::Range(_) => &RANGE_COUNT,
            OpResponse::Txn(inner) => return increment_op_counters(&inner.responses),
        };
        count.add(1);
        1
    });
    each.sum()
}

/// To other members and back.
static PEER_ROUND_TRIP_TIMES: Mutex<BTreeMap<MemberId, LatencyHistogram>> =
    Mutex::new(BTreeMap::new());

pub fn record_peer_round_trip(to: MemberId, time: Duration) {
    if let Ok(mut trips) = PEER_ROUND_TRIP_TIMES.lock() {
        let trip = || LatencyHistogram::new(Duration::from_micros(100), MAX_BUCKETS);
        trips.entry(to).or_insert_with(trip).observe(time);
    }
}

pub fn for_each_peer_rtt_histogram(mut work: impl FnMut(MemberId, &LatencyHistogram)) {
    if let Ok(trips) = PEER_ROUND_TRIP_TIMES.lock() {
        trips.iter().for_each(|(to, times)| work(*to, times));
    }
}

#[cfg(test)]
mod tests {
    use super::LatencyHistogram;
    use std::time::Duration;

    #[test]
    fn each_bound_has_what_took_no_longer() {
        let times = LatencyHistogram::new(Duration::from_millis(1), 3);
        for millis in [1, 2, 3, 9] {
            times.observe(Duration::from_millis(millis));
        }
        let (bounds, sum, all) = times.snapshot();
        assert_eq!(bounds, [(0.001, 1), (0.002, 2), (0.004, 3)]);
        assert_eq!((sum, all), (0.015, 4));
    }
}
