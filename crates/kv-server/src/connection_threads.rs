//! Threads that serve connections beside the one that Raft runs on.
//!
//! Each has a runtime of its own, so a connection stays on one thread, and what runs there wakes
//! nobody else. A request from there to Raft and back is two wake-ups; where many wait anyway, both
//! threads are awake, and these cost nothing.

use std::thread::JoinHandle;

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

use netpipe_base::{Result, ResultExt as _};

/// More would wait for Raft's thread more than they serve.
const MAX_THREADS: usize = 3;

/// The threads, whose work ends with the value.
pub struct ConnectionThreads(Vec<ConnectionThread>);

struct ConnectionThread {
    runtime: Handle,
    stop: Option<oneshot::Sender<()>>,
    ended: Option<JoinHandle<()>>,
}

impl ConnectionThreads {
    /// Starts one for each processor but the first.
    pub fn start() -> Result<Self> {
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        let threads = (1..processors.min(MAX_THREADS + 1)).map(|_| ConnectionThread::start());
        threads.collect::<Result<_>>().map(Self)
    }

    /// The runtime that this is called in, and those of the threads.
    pub fn runtimes(&self) -> Vec<Handle> {
        let others = self.0.iter().map(|thread| thread.runtime.clone());
        std::iter::once(Handle::current()).chain(others).collect()
    }
}

impl ConnectionThread {
    fn start() -> Result<Self> {
        let failed = || "cannot start a thread for connections".into();
        let runtime = Builder::new_current_thread().enable_all().build();
        let runtime = runtime.or_fail_with(failed)?;
        let handle = runtime.handle().clone();
        let (stop, stopped) = oneshot::channel();
        let ended = std::thread::Builder::new()
            .name("connections".into())
            .spawn(move || drop(runtime.block_on(stopped)))
            .or_fail_with(failed)?;
        Ok(Self {
            runtime: handle,
            stop: Some(stop),
            ended: Some(ended),
        })
    }
}

impl Drop for ConnectionThread {
    /// Waits for the thread: what its tasks hold, such as the log, is closed with them.
    fn drop(&mut self) {
        drop(self.stop.take());
        if let Some(ended) = self.ended.take() {
            let _ = ended.join();
        }
    }
}
