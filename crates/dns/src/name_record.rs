//! The record that maps one DNS name to one address of a container or a service. `netpipe dns`
//! lists these records. The fields that are not serialized help the server to choose among several
//! records of one name, depending on which client asks.

use std::net::IpAddr;
use std::sync::Arc;

use ipnetwork::IpNetwork;
use serde::Serialize;

use crate::segment_id::SegmentId;
use netpipe_registry::service::ServiceId;
use netpipe_spec::{NetworkName, TenantName};

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct NameRecord {
    pub name: String,
    pub network: Option<String>,
    pub address: IpAddr,
    /// The host of the container. Empty for a service, which is available on every host.
    pub host: String,
    pub tenant: Option<TenantName>,
    /// The container's or namespace's own name if `name` is an alias, and otherwise `None`.
    pub alias_of: Option<String>,
    #[serde(rename = "service", skip_serializing_if = "std::ops::Not::not")]
    pub is_service: bool,
    /// Whether the address is in a routed network, which only a fabric connects between hosts.
    #[serde(skip)]
    pub(super) is_behind_router: bool,
    #[serde(skip)]
    pub(super) interface: NameRecordInterface,
    /// The layer 2 segment of the interface, with all of the interface's addresses.
    #[serde(skip)]
    pub(super) segment: Option<Arc<(SegmentId, Vec<IpNetwork>)>>,
    /// The container's or namespace's own name in its original case. `None` if it has no capital
    /// letters.
    #[serde(skip)]
    pub(super) original_case: Option<Box<str>>,
}

impl NameRecord {
    pub(super) fn for_service(
        (tenant, name): &ServiceId,
        network: &NetworkName,
        address: IpAddr,
    ) -> Self {
        Self {
            name: name.to_string(),
            network: Some(network.as_str().to_ascii_lowercase()),
            address,
            host: String::new(),
            tenant: Some(tenant.clone()),
            alias_of: None,
            is_service: true,
            is_behind_router: false,
            interface: NameRecordInterface::default(),
            segment: None,
            original_case: None,
        }
    }

    /// Returns the name for a PTR record, which keeps its original case, as in Docker.
    pub(super) fn name_in_original_case(&self) -> &str {
        self.original_case.as_deref().unwrap_or(&self.name)
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct NameRecordInterface {
    /// The hash of the container's host and target.
    pub container: u64,
    /// The hash of the container's Compose project or, outside a project, of its host and name. See
    /// [`crate::name_owners`].
    pub owner: u64,
    /// The hash of the interface's name.
    pub name: u64,
    /// The metric of the interface's default routes. `None` if it has no default route.
    pub metric: Option<u32>,
}
