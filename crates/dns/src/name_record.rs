//! One name with one address.

use std::net::IpAddr;
use std::sync::Arc;

use ipnetwork::IpNetwork;
use serde::Serialize;

use crate::segment_id::SegmentId;
use netpipe_registry::service::ServiceId;
use netpipe_spec::{NetworkName, TenantName};

/// The address of a container or a service, with its name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct NameRecord {
    pub name: String,
    pub network: Option<String>,
    pub address: IpAddr,
    /// Empty for a service, which every host has.
    pub host: String,
    pub tenant: Option<TenantName>,
    /// The target of which it is a further name.
    pub alias_of: Option<String>,
    #[serde(rename = "service", skip_serializing_if = "std::ops::Not::not")]
    pub is_service: bool,
    #[serde(skip)]
    pub(super) interface: InterfaceHashesAndMetric,
    /// With all addresses of the interface.
    #[serde(skip)]
    pub(super) seat: Option<Arc<(SegmentId, Vec<IpNetwork>)>>,
    /// The target's own name as it is written, if that has capital letters.
    #[serde(skip)]
    pub(super) written: Option<Box<str>>,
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
            interface: InterfaceHashesAndMetric::default(),
            seat: None,
            written: None,
        }
    }

    /// The name in a PTR record, which keeps its case as in Docker.
    pub(super) fn name_in_original_case(&self) -> &str {
        self.written.as_deref().unwrap_or(&self.name)
    }
}

/// The interface that has an address.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct InterfaceHashesAndMetric {
    /// The hash of its host and target.
    pub container: u64,
    /// The hash of its [owner](crate::name_owners).
    pub owner: u64,
    /// The hash of its name.
    pub name: u64,
    /// That of its default routes; none if it has none.
    pub metric: Option<u32>,
}
