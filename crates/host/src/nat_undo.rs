//! Remembers what NAT has changed on links that netpipe does not own, so that the changes can be
//! undone.
//!
//! After the last network with NAT, netpipe should switch off only what it switched on. The kernel
//! does not tell, so the file `nat` in the state directory lists netpipe's changes. They are not in
//! the store, because they depend on the host's original state and are valid for one boot only. The
//! file exists as long as this host has NAT.
//!
//! Routes from `netpipe direct-route add` need forwarding too. A sysctl that both features need is
//! listed here, whichever of the two enabled it. Removing a route leaves the sysctl unchanged, and
//! it stays listed until neither needs it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use netpipe_base::file::{self, Durability, FileMode};
use netpipe_base::{Result, ResultExt as _};
use netpipe_context::Context;
use netpipe_exec::dry_run;
use netpipe_spec::{IfName, Sysctl};

/// The contents of the state file: the changes to revert when NAT is no longer needed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NatUndoState {
    /// The boot ID and the cookie of the host's network namespace for which this state is valid.
    #[serde(rename = "made_in")]
    boot_and_netns: (String, u64),
    /// The gateway addresses that NAT added to bridges, each with its bridge.
    pub addresses: BTreeSet<(IfName, IpNetwork)>,
    /// The keys of the sysctls that were 0 before NAT enabled them, each with its link.
    #[serde(rename = "switches")]
    pub enabled_sysctls: BTreeMap<String, IfName>,
    /// The original values of the IPv6 sysctls, on a kernel that can enable IPv6 forwarding only
    /// for all links at once.
    pub ipv6: Vec<Sysctl>,
    /// The links of foreign Open vSwitch bridges that have been up with a gateway.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub ovs_links: BTreeMap<IfName, OvsGatewayLink>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OvsGatewayLink {
    /// Tells the link from a later one of its name.
    pub index: u32,
    /// Whether NAT has set it up.
    pub was_down: bool,
}

fn state_file_path(ctx: &Context) -> PathBuf {
    ctx.state_dir.join("nat")
}

/// Returns whether the state file exists, which is a cheap way to ask whether this host has NAT.
pub fn state_file_exists(ctx: &Context) -> bool {
    state_file_path(ctx).exists()
}

impl NatUndoState {
    /// Reads the state file, or returns `None` if it does not exist. A file from another boot, or
    /// one truncated by a power failure, counts as empty.
    pub fn read(ctx: &Context) -> Result<Option<Self>> {
        let path = state_file_path(ctx);
        let Some(text) =
            file::none_if_not_found(std::fs::read(&path)).or_file_error("read", &path)?
        else {
            return Ok(None);
        };

        let empty = Self::empty(ctx)?;
        let parsed = serde_json::from_slice::<Self>(&text).ok();
        Ok(Some(
            parsed.filter(|state| state.boot_and_netns == empty.boot_and_netns).unwrap_or(empty),
        ))
    }

    /// Returns a state without changes, valid for the current boot and network namespace.
    pub fn empty(ctx: &Context) -> Result<Self> {
        let boot_and_netns = (ctx.boot_id()?.to_owned(), ctx.host_cookie);
        Ok(Self { boot_and_netns, ..Self::default() })
    }

    /// Returns the union of two states, which is stored while the host changes from one to the
    /// other. It lacks the `ovs_links` of `other`, which may not get up.
    pub fn merged_with(&self, other: &Self) -> Self {
        let mut merged = self.clone();
        merged.addresses.extend(other.addresses.iter().cloned());
        merged.enabled_sysctls.extend(other.enabled_sysctls.clone());
        // Saved IPv6 values are the host's original ones, so those of `other` must not overwrite
        // them.
        if merged.ipv6.is_empty() {
            merged.ipv6.clone_from(&other.ipv6);
        }
        merged
    }

    pub fn write_or_remove(ctx: &Context, state: Option<&Self>) -> Result<()> {
        if dry_run::is_enabled() {
            return Ok(());
        }

        let path = state_file_path(ctx);
        match state {
            Some(state) => {
                let text = serde_json::to_vec(state).or_file_error("write", &path)?;
                file::write_atomically(&path, &text, FileMode::Public, Durability::Unsynced)
            }
            None => file::remove_if_exists(&path),
        }
    }
}
