//! Tracks the containers that Docker is just starting, so that the DNS server can answer their very
//! first query.
//!
//! A record names its container only once that runs. Until then, the endpoints from
//! `endpoint_files` are kept here and added to what the records say.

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

pub(crate) const MAX_REMEMBERED_STOPPED: usize = 256;

pub struct ContainerChangeNotice {
    pub cookie: u64,
    /// Receives whether netpipe's DNS server now listens in the container. `None` if no reply is
    /// needed.
    pub reply: Option<oneshot::Sender<bool>>,
}

struct JoinedEndpoint {
    cookie: u64,
    attachment: Arc<DnsAttachment>,
}

#[derive(Default)]
struct JoinedEndpointsState {
    /// The joined endpoints, by endpoint ID.
    endpoints: BTreeMap<String, JoinedEndpoint>,
    /// The netns cookies of the endpoints that have most recently left their containers, by
    /// endpoint ID.
    recently_left: BoundedMap<String, u64>,
    containers: AttachmentsByNetns,
    /// The channel to the DNS server. `None` until the server has subscribed.
    server: Option<UnboundedSender<ContainerChangeNotice>>,
}

impl JoinedEndpointsState {
    fn remove_endpoint(&mut self, id: &str) {
        let Some(JoinedEndpoint { cookie, attachment }) = self.endpoints.remove(id) else {
            return;
        };
        self.recently_left.insert(id.into(), cookie, MAX_REMEMBERED_STOPPED);
        self.containers.add_or_remove_attachment(MapEditKind::Remove, cookie, attachment);
        self.notify_container_changed(cookie, None);
    }

    fn add_endpoint(&mut self, id: &str, endpoint: JoinedEndpoint) {
        self.containers.add_or_remove_attachment(
            MapEditKind::Add,
            endpoint.cookie,
            endpoint.attachment.clone(),
        );
        self.endpoints.insert(id.into(), endpoint);
    }

    fn notify_container_changed(&self, cookie: u64, reply: Option<oneshot::Sender<bool>>) {
        if let Some(server) = &self.server {
            let _ = server.send(ContainerChangeNotice { cookie, reply });
        }
    }
}

/// The Docker endpoints that have joined a container. Clones share the same state.
#[derive(Default, Clone)]
pub struct JoinedDockerEndpoints(Arc<Mutex<JoinedEndpointsState>>);

impl JoinedDockerEndpoints {
    /// Updates an endpoint from its state `file`, where `None` removes it. Returns the netns cookie
    /// of the endpoint's container if the endpoint is joined.
    ///
    /// The DNS server is told only about the removal of the earlier state, so the caller must
    /// announce the returned container.
    pub(crate) fn update_endpoint(
        &self,
        endpoint: &str,
        file: Option<EndpointStateFile>,
    ) -> Option<u64> {
        let mut state = lock_ignoring_poison(&self.0);
        state.remove_endpoint(endpoint);

        let Some(EndpointStateFile { path, cookie, link: Some((record, dns)) }) = file else {
            return None;
        };
        let upstreams = ServersQueriedInsideNetns::with_docker_dns(path, cookie);
        let attachment = Arc::new(DnsAttachment::from_starting_docker_endpoint(
            &record,
            upstreams,
            dns.as_ref(),
        ));
        state.add_endpoint(endpoint, JoinedEndpoint { cookie, attachment });
        Some(cookie)
    }

    pub(super) fn netns_cookie(&self, endpoint: &str) -> Option<u64> {
        let state = lock_ignoring_poison(&self.0);
        Some(state.endpoints.get(endpoint)?.cookie)
    }

    /// Returns the netns cookie of the stopped container that `record` belongs to.
    ///
    /// Prefers the cookie that Docker's driver reported, because the record lacks it if Docker had
    /// not yet reported the container's start.
    pub(super) fn last_known_netns_cookie(&self, record: &AttachmentRecord) -> u64 {
        // For a Docker network, `engine_network.container` holds the endpoint's ID.
        let engine_network = record.engine_network.as_ref();
        let remembered = engine_network.and_then(|network| {
            lock_ignoring_poison(&self.0).recently_left.get(&network.container).copied()
        });
        remembered.unwrap_or(record.netns_cookie)
    }

    pub fn merge_recorded_and_joined_attachments(
        &self,
        recorded: &AttachmentsByNetns,
        cookie: u64,
    ) -> ContainerDnsAttachments {
        let mut container = recorded.get_container(cookie);
        container.add_unrecorded_docker_endpoints(
            lock_ignoring_poison(&self.0).containers.get_container(cookie),
        );
        container
    }

    /// Returns the channel on which the DNS server receives change notices. It starts with a notice
    /// for each container that Docker has joined so far.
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

    /// Makes the DNS server update its listener in a container, and returns whether it now listens
    /// there.
    pub async fn request_dns_listener_in_container(&self, cookie: u64) -> bool {
        let (reply, receiver) = oneshot::channel();
        lock_ignoring_poison(&self.0).notify_container_changed(cookie, Some(reply));
        receiver.await.unwrap_or_default()
    }
}
