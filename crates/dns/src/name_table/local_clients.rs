//! This host's attachments as DNS clients: leads from a query's source address to its container and
//! its quota.

use std::net::IpAddr;
use std::sync::Arc;

use super::{NameTable, hash_to_u64};
use crate::container::DnsAttachment;
use crate::joined_endpoints::JoinedDockerEndpoints;
use crate::multimap::MapEditKind;
use crate::segment_id::SegmentId;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::IfName;

/// The key under which a DNS client's queries and connections count towards a quota. The key is not
/// the client's address, so extra addresses gain no extra quota.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ClientQuotaKey {
    /// The host itself, which sends from one of the DNS server's addresses.
    Host,
    /// The quota of one container on this host. Holds the hash of the container's tenant and target
    /// or, for a query to a listener inside the container, its netns cookie.
    Container(u64),
    /// The quota shared by all clients in a tenant's subnets that are not local containers, such as
    /// the machines of a VLAN. Holds the hash of the tenant.
    Tenant(u64),
    /// The quota shared by all known containers that are not clients on this host.
    OtherContainers,
    /// The quota shared by all addresses that belong to no attachment.
    Unknown,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct LocalClient {
    link: IfName,
    /// Whether the attachment is in a VLAN of its link.
    is_tagged: bool,
    quota_key: ClientQuotaKey,
    is_internal: bool,
    /// The cookie of the container's network namespace. `None` until Docker has reported it.
    cookie: Option<u64>,
    /// The engine's ID for the attachment, which for Docker is the endpoint ID.
    endpoint: Option<String>,
    /// The attachment's details. Only kept in a tenant, where it may have an outbound access list.
    attachment: Option<Arc<DnsAttachment>>,
}

/// Returns the engine's name and netpipe's name for an attachment's network, in lower case.
fn engine_and_netpipe_network_names(record: &AttachmentRecord) -> Option<(String, String)> {
    let (_, engine_name) = record.engine_network.as_ref()?.engine_and_name()?;
    let netpipe_name = record.network.as_ref()?.as_str();
    Some((engine_name.to_ascii_lowercase(), netpipe_name.to_ascii_lowercase()))
}

impl NameTable {
    pub(super) fn add_or_remove_local_client(
        &mut self,
        edit: MapEditKind,
        record: &AttachmentRecord,
    ) {
        if let Some((engine_name, netpipe_name)) = engine_and_netpipe_network_names(record) {
            self.networks_by_engine_name.add_or_remove(edit, &engine_name, netpipe_name);
        }
        let segment = SegmentId::from_record(record);
        if let Some(segment) = &segment {
            self.local_segments.add_or_remove(edit, segment, ());
        }

        let engine_network = record.engine_network.as_ref();
        let client = LocalClient {
            link: record.link.clone(),
            is_tagged: segment.is_some_and(|id| id.segment.vlan.is_some()),
            quota_key: ClientQuotaKey::Container(hash_to_u64((&self.tenant, &record.owner.target))),
            is_internal: engine_network.is_some_and(|network| network.internal),
            cookie: (!record.awaits_engine_move()).then_some(record.netns_cookie),
            endpoint: engine_network.map(|network| network.container.clone()),
            attachment: self.tenant.is_some().then(|| Arc::new(DnsAttachment::from_record(record))),
        };

        for address in record.static_and_leased_addresses() {
            self.clients.add_or_remove(edit, &address.ip(), client.clone());
        }
    }

    /// Returns the local attachment that has `address`.
    ///
    /// Outside a tenant, only a container that reaches a DNS server on its own bridge counts: on a
    /// bridge without an address, or in a VLAN, another container may have the same address.
    fn local_client_by_address(&self, address: IpAddr) -> Option<&LocalClient> {
        let reaches_server = |client: &LocalClient| {
            self.servers
                .iter()
                .any(|(bridge, server)| *bridge == client.link && server.contains(address))
        };
        let candidates = self
            .clients
            .0
            .get(&address)?
            .iter()
            .filter(|client| self.tenant.is_some() || reaches_server(client));
        candidates.max_by_key(|client| (!client.is_tagged, client.endpoint.is_some()))
    }

    pub fn quota_key_for_client_address(&self, address: IpAddr) -> ClientQuotaKey {
        if self.servers.iter().any(|(_, server)| server.ip() == address) {
            return ClientQuotaKey::Host;
        }

        match self.local_client_by_address(address) {
            Some(client) => client.quota_key,
            None if self.tenant.is_some() => ClientQuotaKey::Tenant(hash_to_u64(&self.tenant)),
            None if self.by_address.0.contains_key(&address) => ClientQuotaKey::OtherContainers,
            None => ClientQuotaKey::Unknown,
        }
    }

    pub fn is_client_on_internal_network(&self, address: IpAddr) -> bool {
        self.local_client_by_address(address).is_some_and(|client| client.is_internal)
    }

    pub(crate) fn local_attachment_by_address(&self, address: IpAddr) -> Option<&DnsAttachment> {
        self.local_client_by_address(address)?.attachment.as_deref()
    }

    /// Returns the netns cookie of the local container that has `address`. If its record has none
    /// yet, asks `joined`, the endpoints that Docker has just connected.
    pub fn netns_cookie_by_address(
        &self,
        address: IpAddr,
        joined: &JoinedDockerEndpoints,
    ) -> Option<u64> {
        let client = self.local_client_by_address(address)?;
        client.cookie.or_else(|| joined.netns_cookie(client.endpoint.as_ref()?))
    }

    /// Returns the addresses of the local containers. Outside a tenant, only those that can reach
    /// netpipe's DNS server on their bridge count.
    pub fn local_client_addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.clients
            .0
            .keys()
            .copied()
            .filter(|address| self.local_client_by_address(*address).is_some())
    }
}
