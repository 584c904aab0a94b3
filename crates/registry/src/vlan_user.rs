//! Finds the containers and Docker networks that are in a VLAN, on any host. A network's record
//! applies to all hosts, so it must not take a VLAN that has such a user.

use std::fmt;

use crate::attachment_list::decode_attachment;
use crate::docker::DockerNetworkRecord;
use crate::record::decode;
use crate::segment::Segment;
use crate::{Registry, keys};
use netpipe_base::Result;
use netpipe_spec::{NetworkName, NetworkSpec, Target, escape_and_truncate};

/// A container with an access port in a VLAN, or a Docker network whose options name one.
pub struct VlanUser {
    pub host: String,
    pub segment: Segment,
    kind: VlanUserKind,
}

enum VlanUserKind {
    Container { target: Target, network: Option<NetworkName> },
    DockerNetwork { id: String },
}

impl VlanUser {
    /// Returns `None` for any other record, and for one that cannot be read.
    pub fn from_key_value(key: &[u8], value: &[u8]) -> Option<Self> {
        if key.starts_with(&keys::all_docker_networks_prefix()) {
            let record: DockerNetworkRecord = decode(key, value).ok()?;
            return Some(Self {
                segment: record.vlan_segment()?,
                host: record.host,
                kind: VlanUserKind::DockerNetwork { id: record.id },
            });
        }
        if !key.starts_with(&keys::all_attachments_prefix()) {
            return None;
        }

        let record = decode_attachment(key, value).ok()?;
        Some(Self {
            segment: Segment::from_attachment(&record).filter(|segment| segment.vlan.is_some())?,
            host: record.owner.host,
            kind: VlanUserKind::Container { target: record.owner.target, network: record.network },
        })
    }

    /// Returns the prefixes of the records that can keep this network out of its VLAN.
    pub fn key_prefixes_of_possible_vlan_users(spec: &NetworkSpec) -> Vec<Vec<u8>> {
        let mut prefixes = Vec::new();
        if spec.bridge.is_some() && spec.vlan.is_some() {
            prefixes.push(keys::all_docker_networks_prefix());
            prefixes.extend(spec.is_managed().then(keys::all_attachments_prefix));
        }
        prefixes
    }

    /// Returns whether this is in the network's VLAN without belonging there. A network that netpipe
    /// does not route tolerates other containers.
    pub fn is_in_vlan_without_belonging_to_network(
        &self,
        name: &NetworkName,
        spec: &NetworkSpec,
    ) -> bool {
        let is_in_vlan =
            spec.bridge.as_ref() == Some(&self.segment.link) && spec.vlan == self.segment.vlan;
        is_in_vlan
            && match &self.kind {
                VlanUserKind::Container { network, .. } => {
                    spec.is_managed() && network.as_ref() != Some(name)
                }
                VlanUserKind::DockerNetwork { .. } => true,
            }
    }
}

impl fmt::Display for VlanUser {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.kind {
            VlanUserKind::Container { target, .. } => write!(f, "`{target}`")?,
            VlanUserKind::DockerNetwork { id } => {
                write!(f, "Docker's network {:.12}", escape_and_truncate(id))?;
            }
        }
        write!(f, " on host `{}`", escape_and_truncate(&self.host))
    }
}

impl Registry<'_> {
    /// Returns the VLANs' users among all records below `prefixes`.
    pub fn list_vlan_users(&self, prefixes: &[Vec<u8>]) -> Result<Vec<VlanUser>> {
        let mut users = Vec::new();
        for prefix in prefixes {
            for pair in self.kv.get_prefix(prefix)? {
                users.extend(VlanUser::from_key_value(&pair.key, &pair.value));
            }
        }
        Ok(users)
    }
}
