//! Extra threads on which `netpipe kv serve` serves client connections.
//!
//! Raft's thread serves the first few clients, but would be the bottleneck with many. Each extra
//! thread has its own Tokio runtime, so a request that needs Raft must go to the Raft thread and
//! back. Those two wake-ups cost little under load, when both threads are already awake.

use std::thread::JoinHandle;

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

use netpipe_base::{Result, ResultExt as _};

/// The maximum number of connection threads. More threads would mostly wait for the Raft thread.
const MAX_THREADS: usize = 3;

/// The running connection threads. Dropping this value stops them.
pub struct ConnectionThreads(Vec<ConnectionThread>);

struct ConnectionThread {
    runtime: Handle,
    /// Dropping this sender makes the thread exit.
    stop: Option<oneshot::Sender<()>>,
    join_handle: Option<JoinHandle<()>>,
}

impl ConnectionThreads {
    pub fn start() -> Result<Self> {
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        let thread_count = (processors - 1).min(MAX_THREADS);
        (0..thread_count).map(|_| ConnectionThread::start()).collect::<Result<_>>().map(Self)
    }

    /// Returns the caller's runtime, followed by the runtime of each connection thread.
    pub fn runtimes(&self) -> Vec<Handle> {
        let thread_runtimes = self.0.iter().map(|thread| thread.runtime.clone());
        std::iter::once(Handle::current()).chain(thread_runtimes).collect()
    }
}

impl ConnectionThread {
    fn start() -> Result<Self> {
        let error_message = || "cannot start a thread for connections".into();
        let runtime =
            Builder::new_current_thread().enable_all().build().or_fail_with(error_message)?;
        let handle = runtime.handle().clone();

        let (stop, stopped) = oneshot::channel();
        // The thread runs the connections' tasks for as long as it waits for `stopped`.
        let run_until_stopped = move || drop(runtime.block_on(stopped));
        let join_handle = std::thread::Builder::new()
            .name("connections".into())
            .spawn(run_until_stopped)
            .or_fail_with(error_message)?;

        Ok(Self { runtime: handle, stop: Some(stop), join_handle: Some(join_handle) })
    }
}

impl Drop for ConnectionThread {
    /// Stops the thread and waits for it to exit. Resources that its tasks hold, such as the Raft
    /// log, are therefore released before this function returns.
    fn drop(&mut self) {
        drop(self.stop.take());
        if let Some(join_handle) = self.join_handle.take() {
            let _ = join_handle.join();
        }
    }
}
