//! The listening sockets inside the askers. A socket keeps its network namespace alive, so it ends with the container.

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Mutex;
use std::time::Duration;

use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use netpipe_base::{Context as _, Result};
use netpipe_exec::dns::divert::DISCOVERY;
use netpipe_sys::lock::locked;
use netpipe_sys::netns::Netns;
use netpipe_sys::watch;

/// How long a port stays open in a container that is starting, and whose process is not known yet.
const STARTS: Duration = Duration::from_secs(10);

#[derive(Default)]
pub struct Ports(Mutex<Open>);

#[derive(Default)]
struct Open {
    /// The thread that serves all askers. It is started for the first one.
    runtime: Option<Handle>,
    /// By the cookie of each namespace: where to send the process whose end closes the port.
    ends: BTreeMap<u64, UnboundedSender<OwnedFd>>,
}

impl Ports {
    /// Has `serve` answer in the namespace at `path`, unless that has another `cookie` or is served already.
    pub fn open<F: Future<Output = ()> + Send + 'static>(
        &self,
        path: &Path,
        process: Option<u32>,
        cookie: Option<u64>,
        serve: impl FnOnce(TcpListener) -> F,
    ) -> Result<()> {
        // Opened before the namespace is checked, so that it is not of a later process with the same id.
        let (Ok(end), Ok(netns)) = (process.map(watch::process).transpose(), Netns::open(path))
        else {
            // The container has ended.
            return Ok(());
        };
        let found = netns.cookie()?;
        if cookie.is_some_and(|it| it != found) || netns.is_here()? {
            return Ok(());
        }
        let mut open = locked(&self.0);
        open.ends.retain(|_, it| !it.is_closed());
        if !open.ends.contains_key(&found) {
            let cannot = || format!("cannot listen at {DISCOVERY} in the container");
            let bound = netns.run(|| std::net::TcpListener::bind(DISCOVERY))?;
            let bound = bound.and_then(|it| it.set_nonblocking(true).map(|()| it));
            let runtime = open.runtime()?;
            let _entered = runtime.enter();
            let served = serve(bound.and_then(TcpListener::from_std).or_failed(cannot)?);
            let (sender, ends) = unbounded_channel();
            runtime.spawn(until_end(served, ends));
            open.ends.insert(found, sender);
        }
        if let Some((sender, end)) = open.ends.get(&found).zip(end) {
            let _ = sender.send(end);
        }
        Ok(())
    }
}

impl Open {
    fn runtime(&mut self) -> Result<Handle> {
        if let Some(handle) = &self.runtime {
            return Ok(handle.clone());
        }
        let runtime = watch::runtime()?;
        let handle = runtime.handle().clone();
        let thread = std::thread::Builder::new().name("discovery".into());
        let started = thread.spawn(move || runtime.block_on(std::future::pending::<()>()));
        started.or_failed(|| "cannot start a thread".into())?;
        Ok(self.runtime.insert(handle).clone())
    }
}

/// Serves until the first process in `ends` has ended, or until none has come in time.
async fn until_end(served: impl Future<Output = ()>, mut ends: UnboundedReceiver<OwnedFd>) {
    let ended = async {
        let end = tokio::time::timeout(STARTS, ends.recv()).await.ok()??;
        let end = watch::readable(end).ok()?;
        loop {
            tokio::select! {
                _ = end.readable() => return Some(()),
                again = ends.recv() => drop(again?),
            }
        }
    };
    tokio::select! {
        () = served => {}
        _ = ended => {}
    }
}
