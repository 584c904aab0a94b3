//! The links that Docker has moved into containers, as the DNS server knows them from the driver's notes.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::oneshot;

use crate::container::{Container, Containers, Link};
use crate::index::Edit;
use crate::newest::Newest;
use crate::sandbox::Sandbox;
use crate::sandboxes::EndpointNote;
use netpipe_base::locked;
use netpipe_registry::record::AttachmentRecord;

/// The most containers that are remembered after their end.
pub(crate) const ENDED: usize = 256;

/// Tells the DNS server that a container has changed.
pub struct Notice {
    pub cookie: u64,
    /// Receives whether netpipe now answers in the container.
    pub reply: Option<oneshot::Sender<bool>>,
}

#[derive(Default)]
struct State {
    /// Each endpoint's link, with its container's cookie.
    endpoints: BTreeMap<String, (u64, Arc<Link>)>,
    /// The cookies of the last endpoints that have left.
    left: Newest<String, u64>,
    containers: Containers,
    server: Option<UnboundedSender<Notice>>,
}

impl State {
    fn notify(&self, cookie: u64, reply: Option<oneshot::Sender<bool>>) {
        if let Some(server) = &self.server {
            let _ = server.send(Notice { cookie, reply });
        }
    }
}

/// Clones share the entries.
#[derive(Default, Clone)]
pub struct JoinedLinks(Arc<Mutex<State>>);

impl JoinedLinks {
    /// Follows an endpoint's note, and returns its container's cookie.
    pub(crate) fn set(&self, endpoint: &str, note: Option<EndpointNote>) -> Option<u64> {
        let mut state = locked(&self.0);
        if let Some((cookie, link)) = state.endpoints.remove(endpoint) {
            state.left.insert(endpoint.into(), cookie, ENDED);
            state.containers.edit_link(Edit::Remove, cookie, link);
            state.notify(cookie, None);
        }
        let EndpointNote { path, cookie, link } = note?;
        let ((record, dns), sandbox) = (link?, Sandbox::dockers(path, cookie));
        let link = Arc::new(Link::joining(&record, sandbox, dns.as_ref()));
        state.containers.edit_link(Edit::Add, cookie, link.clone());
        state.endpoints.insert(endpoint.into(), (cookie, link));
        Some(cookie)
    }

    pub(super) fn cookie(&self, endpoint: &str) -> Option<u64> {
        Some(locked(&self.0).endpoints.get(endpoint)?.0)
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
    pub async fn is_answered_in(&self, cookie: u64) -> bool {
        let (reply, replied) = oneshot::channel();
        locked(&self.0).notify(cookie, Some(reply));
        replied.await.unwrap_or_default()
    }
}
