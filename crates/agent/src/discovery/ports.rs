//! The listening sockets inside the askers. A socket keeps its network namespace alive, so it ends with the container.

use std::collections::btree_map::{BTreeMap, Entry};
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::net::TcpListener;
use tokio::sync::mpsc::{Receiver, Sender, channel};

use super::{Discovery, api::Asker};
use netpipe_base::{Context as _, Result, locked};
use netpipe_exec::dns::divert::DISCOVERY;
use netpipe_sys::inherited::{self, Kept};
use netpipe_sys::netns::{self, Netns};
use netpipe_sys::watch;

/// How long a port stays open in a container that is starting, and whose process is not known yet.
const STARTS: Duration = Duration::from_secs(10);

/// By the cookie of each namespace: where to send the process whose end closes the port.
#[derive(Default)]
pub struct Ports(Mutex<BTreeMap<u64, Sender<OwnedFd>>>);

impl Ports {
    /// Serves the ports that the former agent has left.
    pub fn resume(&self, discovery: &Arc<Discovery>) {
        let resume = |name: &String| {
            let asker = Asker(Arc::clone(discovery), name.split('.').nth(1)?.into());
            let (port, kept) = inherited::take(name)?;
            Some((netns::cookie_of(&port), start(port, kept, asker).ok()?))
        };
        locked(&self.0).extend(inherited::unclaimed("asker.").iter().filter_map(resume));
    }

    /// Serves an asker in the namespace at `path`, unless that has another `cookie` or is served already. Each asker
    /// has a thread, so that none can keep another waiting.
    pub(super) fn open(
        &self,
        path: &Path,
        process: Option<u32>,
        cookie: Option<u64>,
        asker: Asker,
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
            let kept = inherited::keep(&format!("asker.{}.{found:x}", asker.1), bound.as_fd());
            free.insert(start(bound.into(), kept, asker)?);
        }
        let _ = end.map(|end| open[&found].try_send(end));
        Ok(())
    }
}

fn start(port: OwnedFd, kept: Kept, asker: Asker) -> Result<Sender<OwnedFd>> {
    let (runtime, (sender, mut ends)) = (watch::runtime()?, channel(1));
    let served = async move || {
        let (_kept, name) = (kept, format!("end.{:x}", netns::cookie_of(&port)));
        let port = std::net::TcpListener::from(port);
        port.set_nonblocking(true).ok()?;
        tokio::select! {
            // First, so that the connections which the former agent has left end too.
            biased;
            () = asker.serve(TcpListener::from_std(port).ok()?) => None,
            ended = end_of_first(&name, &mut ends) => ended,
        }
    };
    let thread = std::thread::Builder::new().name("discovery".into());
    let thread = thread.spawn(move || runtime.block_on(served()));
    thread.or_failed(|| "cannot start a thread".into())?;
    Ok(sender)
}

/// Returns when the first of these processes has ended, or when none has come in time. The next agent gets that
/// process under this `name`, so it needs no engine.
async fn end_of_first(name: &str, ends: &mut Receiver<OwnedFd>) -> Option<()> {
    let mut first = inherited::take(name);
    if first.is_none() {
        let end = tokio::time::timeout(STARTS, ends.recv()).await.ok()??;
        let kept = inherited::keep(name, end.as_fd());
        first = Some((end, kept));
    }
    let (end, _kept) = first?;
    watch::readable(end).ok()?.readable().await.ok().map(drop)
}
