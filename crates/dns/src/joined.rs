//! What Docker's driver tells the DNS server. A record names its container only once that runs, which is too
//! late for the container's first instruction.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use crate::container::{Container, Containers, Link};
use crate::index::Edit;
use crate::newest::Newest;
use crate::sandbox::Sandbox;
use netpipe_registry::record::{AttachmentRecord, ContainerDns};
use netpipe_sys::lock::locked;
use netpipe_sys::netns::Netns;

/// How long a container's start waits for the DNS server.
const BEGINS: Duration = Duration::from_secs(5);

/// The most containers that are remembered after their end.
pub(crate) const ENDED: usize = 256;

/// Tells the DNS server that a container has changed.
pub struct Notice {
    pub cookie: u64,
    /// Receives whether the agent now answers in the container.
    pub reply: Option<mpsc::Sender<bool>>,
}

struct Endpoint {
    sandbox: Sandbox,
    is_new: bool,
    link: Option<Arc<Link>>,
}

#[derive(Default)]
struct State {
    endpoints: BTreeMap<String, Endpoint>,
    /// The cookies of the last endpoints that have left.
    left: Newest<String, u64>,
    containers: Containers,
    server: Option<UnboundedSender<Notice>>,
}

impl State {
    fn notify(&self, cookie: u64, reply: Option<mpsc::Sender<bool>>) {
        if let Some(server) = &self.server {
            let _ = server.send(Notice { cookie, reply });
        }
    }
}

/// The sandbox that Docker has named for each endpoint. Clones share the entries.
#[derive(Default, Clone)]
pub struct Sandboxes(Arc<Mutex<State>>);

impl Sandboxes {
    /// Adds an endpoint's sandbox. Before Docker 28, that of a starting container does not exist yet.
    pub fn join(&self, endpoint: &str, path: &str) {
        self.remove(endpoint);
        if let Ok(cookie) = Netns::open(path.as_ref()).and_then(|netns| netns.cookie()) {
            let joined = Endpoint {
                sandbox: Sandbox::dockers(path.into(), cookie),
                is_new: true,
                link: None,
            };
            locked(&self.0).endpoints.insert(endpoint.into(), joined);
        }
    }

    /// The file of an endpoint's network namespace.
    pub fn path(&self, endpoint: &str) -> Option<PathBuf> {
        let state = locked(&self.0);
        Some(state.endpoints.get(endpoint)?.sandbox.path.clone())
    }

    /// An endpoint's sandbox, at the first call after [`Self::join`].
    pub fn take_new(&self, endpoint: &str) -> Option<PathBuf> {
        let mut state = locked(&self.0);
        let joined = state.endpoints.get_mut(endpoint)?;
        std::mem::take(&mut joined.is_new).then(|| joined.sandbox.path.clone())
    }

    /// Gives a sandbox the names of an endpoint's network, and returns its cookie.
    pub fn connect(
        &self,
        endpoint: &str,
        record: &AttachmentRecord,
        dns: Option<&ContainerDns>,
    ) -> Option<u64> {
        let state = &mut *locked(&self.0);
        let joined = state.endpoints.get_mut(endpoint)?;
        let cookie = joined.sandbox.cookie;
        if joined.link.is_none() {
            let link = Arc::new(Link::joining(record, joined.sandbox.clone(), dns));
            joined.link = Some(Arc::clone(&link));
            state.containers.edit_link(Edit::Add, cookie, link);
        }
        Some(cookie)
    }

    pub fn remove(&self, endpoint: &str) {
        let mut state = locked(&self.0);
        if let Some(joined) = state.endpoints.remove(endpoint)
            && let Some(link) = joined.link
        {
            let cookie = joined.sandbox.cookie;
            state.left.insert(endpoint.into(), cookie, ENDED);
            state.containers.edit_link(Edit::Remove, cookie, link);
            state.notify(cookie, None);
        }
    }

    pub(super) fn cookie(&self, endpoint: &str) -> Option<u64> {
        Some(locked(&self.0).endpoints.get(endpoint)?.sandbox.cookie)
    }

    /// The cookie of a container that has ended. Its record lacks that if Docker had not reported the start yet.
    pub(super) fn last_cookie(&self, record: &AttachmentRecord) -> u64 {
        let joined = record.engine_network.as_ref();
        let left = joined.and_then(|it| locked(&self.0).left.get(&it.container).copied());
        left.unwrap_or(record.netns_cookie)
    }

    /// A container with its recorded links and with those that Docker has joined.
    pub fn container(&self, recorded: &Containers, cookie: u64) -> Container {
        let mut container = recorded.get(cookie);
        container.add(locked(&self.0).containers.get(cookie));
        container
    }

    /// Gives the DNS server its notices, beginning with the containers that Docker has joined so far.
    pub fn subscribe(&self) -> UnboundedReceiver<Notice> {
        let ((server, notices), mut state) = (unbounded_channel(), locked(&self.0));
        state.server = Some(server);
        for cookie in state.containers.cookies() {
            state.notify(cookie, None);
        }
        notices
    }

    pub fn notify(&self, cookie: u64) {
        locked(&self.0).notify(cookie, None);
    }

    /// Has the DNS server look at a container, and returns whether it answers there.
    pub fn is_answered_in(&self, cookie: u64) -> bool {
        let (reply, replied) = mpsc::channel();
        locked(&self.0).notify(cookie, Some(reply));
        replied.recv_timeout(BEGINS).unwrap_or_default()
    }
}
