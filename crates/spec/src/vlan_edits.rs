//! The changes that netpipe's commands have made to the VLANs of a bridge port. Only the changes
//! are recorded, not the port's whole VLAN list, so that a repair does not touch VLANs that
//! somebody else has set.

use serde::{Deserialize, Serialize};

use crate::{PortVlanMode, PortVlans, Trunk, VlanId, VlanSet};

/// The changes that netpipe has made to a bridge port's VLANs. In the methods, `default_pvid` is
/// the VLAN that the bridge assigns to new ports.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VlanEdits {
    /// The VLANs that netpipe has added the port to, and the PVID if netpipe has set it.
    #[serde(flatten)]
    pub added: PortVlans,
    /// Whether the port is removed from the bridge's default VLAN before the `added` VLANs are
    /// applied.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub no_default: bool,
}

impl VlanEdits {
    /// Returns the edits that turn a new port into `trunk`, which includes leaving the default
    /// VLAN. `None` gives no edits.
    pub fn from_trunk(trunk: Option<Trunk>) -> Self {
        trunk.map_or_else(Self::default, |trunk| Self {
            added: PortVlans::from(&PortVlanMode::Trunk(trunk)),
            no_default: true,
        })
    }

    /// Returns the `--trunk` value that has the same effect as these edits, if any.
    pub fn as_trunk(&self) -> Option<Trunk> {
        if self.no_default {
            self.added.as_trunk()
        } else {
            None
        }
    }

    pub fn is_empty(&self) -> bool {
        self.added.is_empty() && !self.no_default
    }

    /// Returns the membership of `port` after these edits.
    pub fn applied_to(&self, mut port: PortVlans, default_pvid: Option<VlanId>) -> PortVlans {
        if self.no_default {
            port.remove(&default_pvid.into_iter().collect());
        }
        port.add_tagged(&self.added.tagged);
        port.add_untagged(&self.added.untagged);
        port.pvid = self.added.pvid.or(port.pvid);
        port
    }

    /// Returns the membership of `port` without the added VLANs, and with the default VLAN restored
    /// if these edits changed it.
    pub fn reverted_from(&self, mut port: PortVlans, default_pvid: Option<VlanId>) -> PortVlans {
        port.remove(&self.added.all_vlans());
        let changed_default_vlan =
            self.no_default || default_pvid.is_some_and(|id| self.added.contains(id));
        if changed_default_vlan {
            port.add_untagged(&default_pvid.into_iter().collect());
            port.pvid = port.pvid.or(default_pvid);
        }
        port
    }

    /// Returns the combined effect of these edits followed by `later`.
    #[must_use]
    pub fn merged_with(&self, later: &Self) -> Self {
        Self {
            added: later.applied_to(self.added.clone(), None),
            no_default: self.no_default || later.no_default,
        }
    }

    /// Returns these recorded edits, brought up to date after a command has changed the port's
    /// VLANs. `named_vlans` are the VLANs given to the command, and `current` is the port's
    /// membership afterwards.
    #[must_use]
    pub fn updated_for_vlan_command(
        &self,
        named_vlans: &VlanSet,
        current: &PortVlans,
        default_pvid: Option<VlanId>,
    ) -> Self {
        // Decide whether the port counts as removed from the bridge's default VLAN. It does if the
        // default VLAN is no longer the port's untagged PVID, or if earlier edits removed that VLAN
        // and then added it again.
        let is_untagged_pvid = |id| current.pvid == Some(id) && current.untagged.contains(id);
        let was_added_again = |id| self.no_default && self.added.contains(id);
        let no_default =
            default_pvid.is_some_and(|id| !is_untagged_pvid(id) || was_added_again(id));

        let mut edited_vlans = self.added.all_vlans().union(named_vlans);
        // If the port left the default VLAN, also count the default VLAN and the port's current
        // PVID as edited. The PVID must be recorded because untagged frames need it.
        if no_default {
            edited_vlans.insert_all(&default_pvid.into_iter().chain(current.pvid).collect());
        }

        // Record the current membership, but only in the VLANs that netpipe has edited.
        let foreign_vlans = current.all_vlans().without(&edited_vlans);
        let mut added = current.clone();
        added.remove(&foreign_vlans);
        Self { added, no_default }
    }
}

#[cfg(test)]
mod tests {
    use super::{PortVlans, VlanEdits, VlanId, VlanSet};

    const DEFAULT_PVID: Option<VlanId> = Some(VlanId::DEFAULT);

    #[test]
    fn a_new_port_gets_what_any_commands_have_left() {
        // Try every sequence of three commands. Each base-12 digit selects one of four commands and
        // one of three VLANs.
        for mut digits in 0..12_u16.pow(3) {
            let mut port = PortVlans::from_default_pvid(DEFAULT_PVID);
            let mut edits = VlanEdits::default();
            for _ in 0..3 {
                let id = VlanId::new(1 + digits % 3);
                let named_vlans: VlanSet = id.into_iter().collect();
                let command = digits / 3 % 4;
                match command {
                    0 => port.remove(&named_vlans),
                    1 => port.add(&named_vlans, false),
                    2 => port.add(&named_vlans, true),
                    _ => {
                        port.add(&named_vlans, true);
                        port.pvid = id.or(port.pvid);
                    }
                }

                edits = edits.updated_for_vlan_command(&named_vlans, &port, DEFAULT_PVID);
                let new_port = PortVlans::from_default_pvid(DEFAULT_PVID);
                assert_eq!(edits.reverted_from(port.clone(), DEFAULT_PVID), new_port);
                assert_eq!(edits.applied_to(new_port, DEFAULT_PVID), port);
                digits /= 12;
            }
        }
    }

    #[test]
    fn vlans_that_others_have_set_are_neither_recorded_nor_removed() {
        let port = PortVlans::from(&"trunk:10,30".parse().unwrap());
        let edits = VlanEdits::default().updated_for_vlan_command(
            &"10".parse().unwrap(),
            &port,
            DEFAULT_PVID,
        );
        assert_eq!(edits.as_trunk(), "10".parse().ok());
        assert_eq!(edits.applied_to(port.clone(), DEFAULT_PVID), port);
        assert_eq!(
            edits.reverted_from(port, DEFAULT_PVID).tagged.to_string(),
            "30"
        );
    }
}
