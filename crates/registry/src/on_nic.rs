//! The record of a link on a NIC.

use serde::{Deserialize, Serialize};

use crate::record::{AttachmentRecord, LONGEST_MARK, shortened};
use netpipe_base::Result;
use netpipe_spec::{IfName, MARK, Mac, NicMode, StoreId, VlanId};
use netpipe_sys::link::Link;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OnNic {
    pub mode: NicMode,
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
    pub fn uplink(&self) -> &IfName {
        match &self.nic {
            Some(nic) => &nic.parent,
            None => &self.link,
        }
    }

    pub fn mode(&self) -> Option<NicMode> {
        self.nic.as_ref().map(|nic| nic.mode)
    }

    /// Whether its MAC is the NIC's own, which proves nothing.
    pub fn shares_mac(&self) -> bool {
        self.mode().is_some_and(NicMode::shares_mac)
    }

    /// Whether neighbours can be told of it, and are to be.
    pub fn announces(&self) -> bool {
        self.announce && !self.mode().is_some_and(NicMode::is_routed)
    }

    pub fn shim(&self) -> Result<Option<Shim>> {
        match &self.nic {
            Some(nic) if nic.host_shim => {
                Shim::new(self.store, &self.owner.host, &nic.parent, nic.mode).map(Some)
            }
            _ => Ok(None),
        }
    }
}

/// The host's own link on a NIC, which reaches those of its containers there.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Shim {
    /// Its name: `nh` and 12 hex digits, so that no NIC's name is too long for it.
    pub name: IfName,
    pub parent: IfName,
    pub mode: NicMode,
    pub mac: Option<Mac>,
    pub mark: String,
}

impl Shim {
    pub fn is_marked(&self, link: &Link) -> bool {
        link.alias.as_deref() == Some(&self.mark)
    }

    fn new(store: Option<StoreId>, host: &str, parent: &IfName, mode: NicMode) -> Result<Self> {
        let mark = shim_mark(store, host);
        let seed = format!("{mark} {parent}");
        Ok(Self {
            name: IfName::hashed("nh", 6, &seed)?,
            parent: parent.clone(),
            mode,
            mac: (!mode.shares_mac()).then(|| Mac::derived(seed.as_bytes())),
            mark,
        })
    }
}

pub fn shim_mark(store: Option<StoreId>, host: &str) -> String {
    let store = store.map(|id| id.to_string()).unwrap_or_default();
    shortened(format!("{MARK}shim:auto:{store}:{host}"), LONGEST_MARK)
}

/// The alias of a NIC's VLAN that an attachment had made: it goes with its last one.
pub fn auto_vlan(store: Option<StoreId>) -> String {
    let store = store.map(|id| id.to_string()).unwrap_or_default();
    format!("{MARK}vlan:auto:{store}")
}
