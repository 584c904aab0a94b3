//! The identity and names by which other containers' access lists refer to a container.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_spec::IfName;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessListIdentity {
    pub owner: AttachmentId,
    /// The name of the router-side or host-side end of the attachment's link. It stays the same
    /// when the container is renamed.
    #[serde(default)]
    pub port: Option<IfName>,
    pub names: BTreeSet<String>,
}

impl AccessListIdentity {
    pub fn from_record(record: &AttachmentRecord) -> Self {
        let port = record.router_port.as_ref().or(record.host_ifname.as_ref());
        Self {
            owner: record.owner.clone(),
            port: port.cloned(),
            names: record.names_matched_by_access_lists(),
        }
    }

    /// Maps each address of another host's attachment to the attachment's names. Returns an empty
    /// map once the attachment begins to detach, so that its names are removed before its addresses
    /// are free.
    pub fn address_map_from_record(record: &AttachmentRecord) -> BTreeMap<IpAddr, Self> {
        if record.detaching {
            return BTreeMap::new();
        }
        record.addresses.iter().map(|address| (address.ip(), Self::from_record(record))).collect()
    }
}
