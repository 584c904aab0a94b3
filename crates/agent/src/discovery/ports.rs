//! The listening sockets inside the askers. A socket keeps its network namespace alive, so it ends with the container.

use std::collections::btree_map::{BTreeMap, Entry};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Mutex;
use std::time::Duration;

use tokio::net::TcpListener;
use tokio::sync::mpsc::{Receiver, Sender, channel};

use netpipe_base::{Context as _, Result};
use netpipe_exec::dns::divert::DISCOVERY;
use netpipe_sys::lock::locked;
use netpipe_sys::netns::Netns;
use netpipe_sys::watch;

/// How long a port stays open in a container that is starting, and whose process is not known yet.
const STARTS: Duration = Duration::from_secs(10);

/// By the cookie of each namespace: where to send the process whose end closes the port.
#[derive(Default)]
pub struct Ports(Mutex<BTreeMap<u64, Sender<OwnedFd>>>);

impl Ports {
    /// Has `serve` answer in the namespace at `path`, unless that has another `cookie` or is served already. Each asker
    /// has a thread, so that none can keep another waiting.
    pub fn open(
        &self,
        path: &Path,
        process: Option<u32>,
        cookie: Option<u64>,
        serve: impl AsyncFnOnce(TcpListener) + Send + 'static,
    ) -> Result<()> {
        // Opened before the namespace is checked, so that it is not of a later process with the same id.
        let end = process.map(watch::process).transpose();
        let (Ok(end), Ok(netns)) = (end, Netns::open(path)) else {
            return Ok(());
        };
        let found = netns.cookie()?;
        if cookie.is_some_and(|it| it != found) || netns.is_here()? {
            return Ok(());
        }
        let mut open = locked(&self.0);
        open.retain(|_, it| !it.is_closed());
        if let Entry::Vacant(free) = open.entry(found) {
            let cannot = || format!("cannot listen at {DISCOVERY} in the container");
            let bound = netns.run(|| std::net::TcpListener::bind(DISCOVERY))?;
            let bound = bound.or_failed(cannot)?;
            bound.set_nonblocking(true).or_failed(cannot)?;
            let (runtime, (sender, mut ends)) = (watch::runtime()?, channel(1));
            let served = async move || {
                let listener = TcpListener::from_std(bound).ok()?;
                tokio::select! {
                    () = serve(listener) => None,
                    ended = end_of_first(&mut ends) => ended,
                }
            };
            let thread = std::thread::Builder::new().name("discovery".into());
            thread
                .spawn(move || runtime.block_on(served()))
                .or_failed(cannot)?;
            free.insert(sender);
        }
        let _ = end.map(|end| open[&found].try_send(end));
        Ok(())
    }
}

/// Returns when the first of these processes has ended, or when none has come in time.
async fn end_of_first(ends: &mut Receiver<OwnedFd>) -> Option<()> {
    let end = tokio::time::timeout(STARTS, ends.recv()).await.ok()??;
    watch::readable(end).ok()?.readable().await.ok().map(drop)
}
