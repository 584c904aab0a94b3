//! A container as the access lists of other containers know it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_spec::IfName;

/// An attachment as the lists of others know it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttachmentIdAndAccessListNames {
    pub owner: AttachmentId,
    /// The outer end of its link, which a rename keeps.
    #[serde(default)]
    pub port: Option<IfName>,
    pub names: BTreeSet<String>,
}

impl AttachmentIdAndAccessListNames {
    pub fn from_record(record: &AttachmentRecord) -> Self {
        let port = record.router_port.as_ref().or(record.host_ifname.as_ref());
        Self {
            owner: record.owner.clone(),
            port: port.cloned(),
            names: record.access_list_names(),
        }
    }

    /// The addresses of another host's attachment. It loses its names as soon as it begins to detach, so they are
    /// gone before the address is free.
    pub fn address_map_from_record(record: &AttachmentRecord) -> BTreeMap<IpAddr, Self> {
        let addresses = record.addresses.iter().filter(|_| !record.detaching);
        addresses
            .map(|own| (own.ip(), Self::from_record(record)))
            .collect()
    }
}
