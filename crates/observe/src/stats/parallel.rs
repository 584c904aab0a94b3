//! Reads the counters of many containers in several threads. Threads pay off because the kernel is
//! slow to sum its counters on each read.

use std::sync::atomic::{AtomicUsize, Ordering};

use nix::sched::{CpuSet, sched_getaffinity};
use nix::unistd::Pid;

/// The number of containers for each thread that reads counters. Fewer containers do not justify
/// another thread.
const CONTAINERS_PER_THREAD: usize = 64;

const MAX_THREADS: usize = 8;

/// Applies `work` to all `items` in parallel, and returns the results in any order. The calling
/// thread first runs `side_task`, whose result is also returned, and then helps with the items.
pub(super) fn parallel_map<T: Sync, U: Send, V>(
    items: &[T],
    work: impl Fn(&T) -> U + Sync,
    side_task: impl FnOnce() -> V,
) -> (Vec<U>, V) {
    let next = AtomicUsize::new(0);
    let run_worker = || {
        std::iter::from_fn(|| items.get(next.fetch_add(1, Ordering::Relaxed)))
            .map(&work)
            .collect::<Vec<_>>()
    };

    // The calling thread is one of the workers.
    let extra_threads = choose_thread_count(items.len()).saturating_sub(1);

    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..extra_threads).map(|_| scope.spawn(run_worker)).collect();
        let side_result = side_task();
        let mut results = run_worker();
        for thread in threads {
            results.extend(thread.join().unwrap_or_default());
        }
        (results, side_result)
    })
}

/// Returns how many threads are worthwhile for `item_count` items, which may be none. There are never
/// more than the processors that this thread may run on.
fn choose_thread_count(item_count: usize) -> usize {
    let this_thread = Pid::from_raw(0);
    let allowed = sched_getaffinity(this_thread).unwrap_or_default();
    let processors = (0..CpuSet::count()).filter(|cpu| allowed.is_set(*cpu) == Ok(true));
    let max_threads = MAX_THREADS.min(item_count / CONTAINERS_PER_THREAD);
    processors.take(max_threads).count()
}
