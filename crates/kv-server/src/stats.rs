//! Counters and latency histograms for the metrics of `netpipe kv serve`.
//!
//! They are process-wide statics, because the measurements are taken in many places. The histograms
//! are cumulative, as Prometheus expects.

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

    pub fn add(&self, amount: u64) {
        self.0.fetch_add(amount, Relaxed);
    }

    fn subtract(&self, amount: u64) {
        self.0.fetch_sub(amount, Relaxed);
    }

    pub fn get(&self) -> u64 {
        self.0.load(Relaxed)
    }

    pub fn increment_until_drop(&'static self) -> DecrementOnDrop {
        self.add(1);
        DecrementOnDrop(self)
    }
}

pub struct DecrementOnDrop(&'static AtomicCounter);

impl Drop for DecrementOnDrop {
    fn drop(&mut self) {
        self.0.subtract(1);
    }
}

const MAX_BUCKETS: usize = 16;
/// The number of buckets for disk latencies, whose bounds go from 1 ms to about 8 s.
const DISK_LATENCY_BUCKETS: usize = 14;

/// A cumulative histogram of durations. Each bucket's upper bound is twice the previous bound.
pub struct LatencyHistogram {
    first_bound: Duration,
    bucket_count: usize,
    /// For each bucket, the number of durations up to its upper bound.
    counts: [AtomicU64; MAX_BUCKETS],
    total_count: AtomicU64,
    total_nanoseconds: AtomicU64,
}

impl LatencyHistogram {
    const fn new(first_bound: Duration, bucket_count: usize) -> Self {
        Self {
            first_bound,
            bucket_count,
            counts: [const { AtomicU64::new(0) }; MAX_BUCKETS],
            total_count: AtomicU64::new(0),
            total_nanoseconds: AtomicU64::new(0),
        }
    }

    pub fn observe(&self, duration: Duration) {
        for (bound, count) in self.buckets() {
            if duration <= bound {
                count.fetch_add(1, Relaxed);
            }
        }

        self.total_count.fetch_add(1, Relaxed);
        let nanoseconds = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        self.total_nanoseconds.fetch_add(nanoseconds, Relaxed);
    }

    fn buckets(&self) -> impl Iterator<Item = (Duration, &AtomicU64)> {
        let bounds = (0..).map(|nth| self.first_bound * (1 << nth));
        bounds.zip(&self.counts).take(self.bucket_count)
    }

    pub fn snapshot(&self) -> HistogramSnapshot {
        let buckets =
            self.buckets().map(|(bound, count)| (bound.as_secs_f64(), count.load(Relaxed)));
        let sum = Duration::from_nanos(self.total_nanoseconds.load(Relaxed));
        HistogramSnapshot {
            buckets: buckets.collect(),
            sum_seconds: sum.as_secs_f64(),
            total_count: self.total_count.load(Relaxed),
        }
    }
}

pub struct HistogramSnapshot {
    /// Each bucket's upper bound in seconds, with the number of durations up to that bound.
    pub buckets: Vec<(f64, u64)>,
    pub sum_seconds: f64,
    pub total_count: u64,
}

pub static LOG_SYNC_LATENCY: LatencyHistogram =
    LatencyHistogram::new(Duration::from_millis(1), DISK_LATENCY_BUCKETS);
pub static DB_COMMIT_LATENCY: LatencyHistogram =
    LatencyHistogram::new(Duration::from_millis(1), DISK_LATENCY_BUCKETS);

pub static LEADER_CHANGES: AtomicCounter = AtomicCounter::new();
pub static PENDING_PROPOSALS: AtomicCounter = AtomicCounter::new();
pub static FAILED_PROPOSALS: AtomicCounter = AtomicCounter::new();
pub static CLIENT_BYTES_RECEIVED: AtomicCounter = AtomicCounter::new();
pub static CLIENT_BYTES_SENT: AtomicCounter = AtomicCounter::new();
pub static PUT_COUNT: AtomicCounter = AtomicCounter::new();
pub static DELETE_COUNT: AtomicCounter = AtomicCounter::new();
pub static RANGE_COUNT: AtomicCounter = AtomicCounter::new();
pub static TXN_COUNT: AtomicCounter = AtomicCounter::new();

/// Counts the operations of a request. A request with several operations also counts as a
/// transaction.
pub fn increment_txn_and_op_metrics(responses: &[OpResponse]) {
    increment_op_counters(responses);
    if count_ops(responses) > 1 {
        TXN_COUNT.add(1);
    }
}

fn increment_op_counters(responses: &[OpResponse]) {
    for response in responses {
        match response {
            OpResponse::Put(_) => PUT_COUNT.add(1),
            OpResponse::Delete(_) => DELETE_COUNT.add(1),
            OpResponse::Range(_) => RANGE_COUNT.add(1),
            OpResponse::Txn(nested) => increment_op_counters(&nested.responses),
        }
    }
}

fn count_ops(responses: &[OpResponse]) -> usize {
    responses
        .iter()
        .map(|response| match response {
            OpResponse::Txn(nested) => count_ops(&nested.responses),
            OpResponse::Put(_) | OpResponse::Delete(_) | OpResponse::Range(_) => 1,
        })
        .sum()
}

/// A histogram of round-trip times for each peer that this member has measured.
static PEER_ROUND_TRIP_TIMES: Mutex<BTreeMap<MemberId, LatencyHistogram>> =
    Mutex::new(BTreeMap::new());

pub fn record_peer_round_trip(peer: MemberId, time: Duration) {
    if let Ok(mut histograms) = PEER_ROUND_TRIP_TIMES.lock() {
        let new_histogram = || LatencyHistogram::new(Duration::from_micros(100), MAX_BUCKETS);
        histograms.entry(peer).or_insert_with(new_histogram).observe(time);
    }
}

pub fn for_each_peer_rtt_histogram(mut visit: impl FnMut(MemberId, &LatencyHistogram)) {
    if let Ok(histograms) = PEER_ROUND_TRIP_TIMES.lock() {
        for (peer, histogram) in histograms.iter() {
            visit(*peer, histogram);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::LatencyHistogram;
    use std::time::Duration;

    #[test]
    fn buckets_count_durations_up_to_their_bound() {
        let histogram = LatencyHistogram::new(Duration::from_millis(1), 3);
        for millis in [1, 2, 3, 9] {
            histogram.observe(Duration::from_millis(millis));
        }

        let snapshot = histogram.snapshot();
        assert_eq!(snapshot.buckets, [(0.001, 1), (0.002, 2), (0.004, 3)]);
        assert_eq!((snapshot.sum_seconds, snapshot.total_count), (0.015, 4));
    }
}
