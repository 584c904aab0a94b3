//! The links that Docker has moved into containers, as the DNS server knows them from the driver's notes.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::oneshot;

use crate::bounded_map::BoundedMap;
use crate::container::{AttachmentsByNetns, ContainerDnsAttachments, DnsAttachment};
use crate::endpoint_files::EndpointStateFile;
use crate::multimap::MapEditKind;
use crate::netns_upstreams::ServersQueriedInsideNetns;
use netpipe_base::lock_ignoring_poison;
use netpipe_registry::record::AttachmentRecord;

/// The most containers that are remembered after their end.
pub(crate) const MAX_REMEMBERED_STOPPED: usize = 256;

/// Tells the DNS server that a container has changed.
pub struct ContainerChangeNotice {
    pub cookie: u64,
    /// Receives whether netpipe now answers in the container.
    pub reply: Option<oneshot::Sender<bool>>,
}

#[derive(Default)]
struct JoinedEndpointsState {
    /// Each endpoint's link, with its container's cookie.
    endpoints: BTreeMap<String, (u64, Arc<DnsAttachment>)>,
    /// The cookies of the last endpoints that have left.
    left: BoundedMap<String, u64>,
    containers: AttachmentsByNetns,
    server: Option<UnboundedSender<ContainerChangeNotice>>,
}

impl JoinedEndpointsState {
    fn notify_container_changed(&self, cookie: u64, reply: Option<oneshot::Sender<bool>>) {
        if let Some(server) = &self.server {
            let _ = server.send(ContainerChangeNotice { cookie, reply });
        }
    }
}

/// Clones share the entries.
#[derive(Default, Clone)]
pub struct JoinedDockerEndpoints(Arc<Mutex<JoinedEndpointsState>>);

impl JoinedDockerEndpoints {
    /// Follows an endpoint's note, and returns its container's cookie.
    pub(crate) fn update_endpoint(
        &self,
        endpoint: &str,
        note: Option<EndpointStateFile>,
    ) -> Option<u64> {
        let mut state = lock_ignoring_poison(&self.0);
        if let Some((cookie, link)) = state.endpoints.remove(endpoint) {
            state
                .left
                .insert(endpoint.into(), cookie, MAX_REMEMBERED_STOPPED);
            state
                .containers
                .add_or_remove_attachment(MapEditKind::Remove, cookie, link);
            state.notify_container_changed(cookie, None);
        }
        let EndpointStateFile { path, cookie, link } = note?;
        let (record, dns) = link?;
        let sandbox = ServersQueriedInsideNetns::with_docker_dns(path, cookie);
        let link = Arc::new(DnsAttachment::from_joined_endpoint(
            &record,
            sandbox,
            dns.as_ref(),
        ));
        state
            .containers
            .add_or_remove_attachment(MapEditKind::Add, cookie, link.clone());
        state.endpoints.insert(endpoint.into(), (cookie, link));
        Some(cookie)
    }

    pub(super) fn netns_cookie(&self, endpoint: &str) -> Option<u64> {
        Some(lock_ignoring_poison(&self.0).endpoints.get(endpoint)?.0)
    }

    /// The cookie of a container that has ended. Its record lacks that if Docker had not reported the start yet.
    pub(super) fn last_known_netns_cookie(&self, record: &AttachmentRecord) -> u64 {
        let joined = record.engine_network.as_ref();
        let left = joined.and_then(|it| {
            lock_ignoring_poison(&self.0)
                .left
                .get(&it.container)
                .copied()
        });
        left.unwrap_or(record.netns_cookie)
    }

    /// A container with its recorded links and with those that Docker has joined.
    pub fn merged_container_view(
        &self,
        recorded: &AttachmentsByNetns,
        cookie: u64,
    ) -> ContainerDnsAttachments {
        let mut container = recorded.get_container(cookie);
        container.merge_attachments(
            lock_ignoring_poison(&self.0)
                .containers
                .get_container(cookie),
        );
        container
    }

    /// Gives the DNS server its notices, beginning with the containers that Docker has joined so far.
    pub fn subscribe(&self) -> UnboundedReceiver<ContainerChangeNotice> {
        let (server, notices) = unbounded_channel();
        let mut state = lock_ignoring_poison(&self.0);
        state.server = Some(server);
        for cookie in state.containers.netns_cookies() {
            state.notify_container_changed(cookie, None);
        }
        notices
    }

    pub fn notify_container_changed(&self, cookie: u64) {
        lock_ignoring_poison(&self.0).notify_container_changed(cookie, None);
    }

    /// Has the DNS server look at a container, and returns whether it answers there.
    pub async fn request_container_listener(&self, cookie: u64) -> bool {
        let (reply, replied) = oneshot::channel();
        lock_ignoring_poison(&self.0).notify_container_changed(cookie, Some(reply));
        replied.await.unwrap_or_default()
    }
}
