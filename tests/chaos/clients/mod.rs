//! The clients of a run, and the state that they share.

pub mod address;
pub mod connection;
pub mod keys;
pub mod lease;
pub mod lock;
pub mod watch;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use crate::history::{History, RunNanos};

#[derive(Debug)]
pub struct SharedRunState {
    begin: Instant,
    over: AtomicBool,
    last_value: AtomicU64,
    history: Mutex<History>,
    /// The members' client URLs.
    pub urls: Vec<String>,
    pub seed: u64,
}

impl SharedRunState {
    pub fn new(urls: Vec<String>, seed: u64) -> Arc<Self> {
        Arc::new(Self {
            begin: Instant::now(),
            over: AtomicBool::new(false),
            last_value: AtomicU64::new(0),
            history: Mutex::default(),
            urls,
            seed,
        })
    }

    pub fn now(&self) -> RunNanos {
        RunNanos::try_from(self.begin.elapsed().as_nanos()).unwrap()
    }

    /// A value that nobody has written yet.
    pub fn next_unique_value(&self) -> String {
        self.last_value.fetch_add(1, Ordering::Relaxed).to_string()
    }

    pub fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap()
    }

    pub fn is_over(&self) -> bool {
        self.over.load(Ordering::Relaxed)
    }

    pub fn stop_clients(&self) {
        self.over.store(true, Ordering::Relaxed);
    }

    /// The random choices of one client.
    pub fn rng(&self, client: usize) -> fastrand::Rng {
        fastrand::Rng::with_seed(self.seed.wrapping_mul(1009).wrapping_add(client as u64))
    }
}

/// Sleeps for up to `longest` milliseconds.
pub async fn sleep_random(rng: &mut fastrand::Rng, longest: u64) {
    tokio::time::sleep(Duration::from_millis(rng.u64(0..=longest))).await;
}
