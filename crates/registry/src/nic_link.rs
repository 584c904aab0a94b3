//! The record of a container's macvlan or ipvlan on a host NIC, and the *host shim* that lets the
//! host reach it.
//!
//! The kernel passes no traffic between a NIC and its subinterfaces, so the shim is one more
//! subinterface, which stays on the host. The containers on a NIC share one shim, which has no
//! record: its name and MAC are computed from the host, the NIC and the store's ID.

use serde::{Deserialize, Serialize};

use crate::record::{AttachmentRecord, MAX_OWNER_MARK_BYTES, truncate_with_digest};
use netpipe_base::Result;
use netpipe_spec::{IfName, Mac, NicSubinterfaceMode, OWNER_MARK_PREFIX, StoreId, VlanId};
use netpipe_sys::link::Link;

const SHIM_NAME_HASH_BYTES: usize = 6;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NicSubinterfaceRecord {
    pub mode: NicSubinterfaceMode,
    /// In mode `source`, the MACs whose frames the macvlan accepts.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub sources: Vec<Mac>,
    /// The outer (802.1ad) VLAN on the NIC.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub svlan: Option<VlanId>,
    /// The host link that the subinterface is created on: the NIC, or the NIC's VLAN link.
    pub parent: IfName,
    /// Whether the attachment needs a [`HostShim`] on `parent`.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub host_shim: bool,
}

impl AttachmentRecord {
    /// Returns the host link that the attachment sits on, and among whose users it is counted: the
    /// bridge, the NIC, or the NIC's VLAN link.
    pub fn parent_link(&self) -> &IfName {
        match &self.nic {
            Some(nic) => &nic.parent,
            None => &self.link,
        }
    }

    pub fn nic_mode(&self) -> Option<NicSubinterfaceMode> {
        self.nic.as_ref().map(|nic| nic.mode)
    }

    /// Returns whether the interface uses its parent NIC's MAC, in which case the MAC cannot
    /// identify the interface.
    pub fn shares_parent_mac(&self) -> bool {
        self.nic_mode().is_some_and(NicSubinterfaceMode::shares_parent_mac)
    }

    /// Returns whether the addresses are to be announced to neighbours: announcing is enabled, and
    /// the link's mode has ARP.
    pub fn should_announce_addresses(&self) -> bool {
        self.announce && !self.nic_mode().is_some_and(NicSubinterfaceMode::is_routed)
    }

    /// Returns the host's subinterface through which the host reaches the attachment, or `None` if
    /// the attachment did not ask for one.
    pub fn host_shim(&self) -> Result<Option<HostShim>> {
        match &self.nic {
            Some(nic) if nic.host_shim => {
                HostShim::new(self.store, &self.owner.host, &nic.parent, nic.mode).map(Some)
            }
            _ => Ok(None),
        }
    }
}

/// The host's own subinterface on a NIC, through which the host reaches its containers on that NIC.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostShim {
    /// The shim's name: `nh` and 12 hex digits of a hash, so that the length of the NIC's name does
    /// not matter.
    pub name: IfName,
    pub parent: IfName,
    pub mode: NicSubinterfaceMode,
    /// The shim's MAC. `None` if the mode uses the NIC's MAC.
    pub mac: Option<Mac>,
    pub mark: String,
}

impl HostShim {
    pub fn is_link_marked_as_host_shim(&self, link: &Link) -> bool {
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
            name: IfName::with_hash_suffix("nh", SHIM_NAME_HASH_BYTES, &seed)?,
            parent: parent.clone(),
            mode,
            mac: (!mode.shares_parent_mac()).then(|| Mac::from_seed(seed.as_bytes())),
            mark,
        })
    }
}

/// Returns the link alias by which netpipe recognises the shims that it has created on `host`.
pub fn host_shim_owner_mark(store: Option<StoreId>, host: &str) -> String {
    let store = store.map_or_default(|id| id.to_string());
    truncate_with_digest(
        format!("{OWNER_MARK_PREFIX}shim:auto:{store}:{host}"),
        MAX_OWNER_MARK_BYTES,
    )
}

/// Returns the link alias by which netpipe recognises a NIC's VLAN link that it created for an
/// attachment. Such a link is deleted with its last attachment.
pub fn auto_vlan_owner_mark(store: Option<StoreId>) -> String {
    let store = store.map_or_default(|id| id.to_string());
    format!("{OWNER_MARK_PREFIX}vlan:auto:{store}")
}
