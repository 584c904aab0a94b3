//! The record of a link on a NIC.

use serde::{Deserialize, Serialize};

use crate::record::{AttachmentRecord, MAX_OWNER_MARK_BYTES, truncate_with_digest};
use netpipe_base::Result;
use netpipe_spec::{IfName, Mac, NicSubinterfaceMode, OWNER_MARK_PREFIX, StoreId, VlanId};
use netpipe_sys::link::Link;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MacvlanOrIpvlanRecord {
    pub mode: NicSubinterfaceMode,
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub sources: Vec<Mac>,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub svlan: Option<VlanId>,
    /// The link of the host that it is on: the NIC, or the VLAN of it.
    pub parent: IfName,
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub host_shim: bool,
}

impl AttachmentRecord {
    /// The link of the host that it uses: what a NIC's VLAN is counted by.
    pub fn parent_link(&self) -> &IfName {
        match &self.nic {
            Some(nic) => &nic.parent,
            None => &self.link,
        }
    }

    pub fn nic_mode(&self) -> Option<NicSubinterfaceMode> {
        self.nic.as_ref().map(|nic| nic.mode)
    }

    /// Whether its MAC is the NIC's own, which proves nothing.
    pub fn shares_parent_mac(&self) -> bool {
        self.nic_mode()
            .is_some_and(NicSubinterfaceMode::shares_parent_mac)
    }

    /// Whether neighbours can be told of it, and are to be.
    pub fn should_announce_addresses(&self) -> bool {
        self.announce && !self.nic_mode().is_some_and(NicSubinterfaceMode::is_routed)
    }

    pub fn host_shim(&self) -> Result<Option<HostShim>> {
        match &self.nic {
            Some(nic) if nic.host_shim => {
                HostShim::new(self.store, &self.owner.host, &nic.parent, nic.mode).map(Some)
            }
            _ => Ok(None),
        }
    }
}

/// The host's own link on a NIC, which reaches those of its containers there.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostShim {
    /// Its name: `nh` and 12 hex digits, so that no NIC's name is too long for it.
    pub name: IfName,
    pub parent: IfName,
    pub mode: NicSubinterfaceMode,
    pub mac: Option<Mac>,
    pub mark: String,
}

impl HostShim {
    pub fn matches_link_alias(&self, link: &Link) -> bool {
        link.alias.as_deref() == Some(&self.mark)
    }

    fn new(
        store: Option<StoreId>,
        host: &str,
        parent: &IfName,
        mode: NicSubinterfaceMode,
    ) -> Result<Self> {
        let mark = host_shim_owner_mark(store, host);
        let seed = format!("{mark} {parent}");
        Ok(Self {
            name: IfName::with_hash_suffix("nh", 6, &seed)?,
            parent: parent.clone(),
            mode,
            mac: (!mode.shares_parent_mac()).then(|| Mac::from_seed(seed.as_bytes())),
            mark,
        })
    }
}

pub fn host_shim_owner_mark(store: Option<StoreId>, host: &str) -> String {
    let store = store.map(|id| id.to_string()).unwrap_or_default();
    truncate_with_digest(
        format!("{OWNER_MARK_PREFIX}shim:auto:{store}:{host}"),
        MAX_OWNER_MARK_BYTES,
    )
}

/// The alias of a NIC's VLAN that an attachment had made: it goes with its last one.
pub fn auto_vlan_owner_mark(store: Option<StoreId>) -> String {
    let store = store.map(|id| id.to_string()).unwrap_or_default();
    format!("{OWNER_MARK_PREFIX}vlan:auto:{store}")
}
