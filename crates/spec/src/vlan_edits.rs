//! Remembers what netpipe has changed in the VLANs of a bridge port, so that it can redo or undo
//! exactly that.
//!
//! The record holds the edits and not the port's whole list, because VLANs that an administrator
//! has added are none of netpipe's business. Leaving the bridge's default VLAN is an edit too.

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
    ///
    /// A trunk starts by leaving the default VLAN, so edits without `no_default` have no such
    /// value.
    pub fn as_trunk(&self) -> Option<Trunk> {
        if self.no_default { self.added.as_trunk() } else { None }
    }

    pub fn is_empty(&self) -> bool {
        self.added.is_empty() && !self.no_default
    }

    pub fn port_vlans_with_edits_applied(
        &self,
        mut port: PortVlans,
        default_pvid: Option<VlanId>,
    ) -> PortVlans {
        // Leave the default VLAN first, because the added VLANs may include it again.
        if self.no_default {
            port.remove(&VlanSet::from_iter(default_pvid));
        }
        port.add_tagged(&self.added.tagged);
        port.add_untagged(&self.added.untagged);
        port.pvid = self.added.pvid.or(port.pvid);
        port
    }

    /// Returns the membership of `port` without the added VLANs, and with the default VLAN restored
    /// if these edits changed it.
    pub fn port_vlans_with_edits_reverted(
        &self,
        mut port: PortVlans,
        default_pvid: Option<VlanId>,
    ) -> PortVlans {
        port.remove(&self.added.all_vlans());
        // The port must get its default VLAN back in two cases. Either the edits took the port out
        // of that VLAN, or that VLAN is among the added VLANs, which were just removed.
        let changed_default_vlan =
            self.no_default || default_pvid.is_some_and(|id| self.added.contains(id));
        if changed_default_vlan {
            port.add_untagged(&VlanSet::from_iter(default_pvid));
            // A PVID that is still set was not among the removed VLANs, and stays.
            port.pvid = port.pvid.or(default_pvid);
        }
        port
    }

    /// Returns the combined effect of these edits followed by `later`.
    #[must_use]
    pub fn merged_with(&self, later: &Self) -> Self {
        Self {
            // Treat the earlier additions as a port, and apply the later edits to it. With `None`
            // as the default VLAN, `later.no_default` removes nothing from them.
            added: later.port_vlans_with_edits_applied(self.added.clone(), None),
            no_default: self.no_default || later.no_default,
        }
    }

    /// Returns these recorded edits, brought up to date after a command has changed the port's
    /// VLANs. `named_vlans` are the VLANs given to the command, and `current` is the port's
    /// membership afterwards.
    ///
    /// For example, if a command adds VLAN 10 to a port that somebody else has put in VLAN 30, the
    /// result records only VLAN 10.
    #[must_use]
    pub fn updated_for_vlan_command(
        &self,
        named_vlans: &VlanSet,
        current: &PortVlans,
        default_pvid: Option<VlanId>,
    ) -> Self {
        // Decide first whether the result has to remove the default VLAN. On a bridge without a
        // default VLAN, there is none to remove.
        let no_default = default_pvid.is_some_and(|id| self.has_left_default_vlan(current, id));

        // The result covers the VLANs that earlier commands or this one have named. Their tagging
        // is read from the port, and those that the port has left drop out.
        let mut edited_vlans = self.added.all_vlans().union(named_vlans);
        if no_default {
            // Redoing the edits will first remove the default VLAN, so whatever membership the port
            // still has in that VLAN must be recorded.
            edited_vlans.insert_all(&VlanSet::from_iter(default_pvid));
            // The PVID must be recorded too, because untagged frames need it.
            edited_vlans.insert_all(&VlanSet::from_iter(current.pvid));
        }

        Self { added: port_membership_limited_to_vlans(current, &edited_vlans), no_default }
    }

    /// Returns whether the port counts as removed from the bridge's default VLAN. It does if that
    /// VLAN is no longer the port's untagged PVID, or if these edits removed it and added it again.
    fn has_left_default_vlan(&self, current: &PortVlans, default_vlan: VlanId) -> bool {
        let is_untagged_pvid =
            current.pvid == Some(default_vlan) && current.untagged.contains(default_vlan);
        let was_added_again = self.no_default && self.added.contains(default_vlan);
        !is_untagged_pvid || was_added_again
    }
}

fn port_membership_limited_to_vlans(port: &PortVlans, vlans: &VlanSet) -> PortVlans {
    let other_vlans = port.all_vlans().without(vlans);
    let mut membership = port.clone();
    membership.remove(&other_vlans);
    membership
}

#[cfg(test)]
mod tests {
    use super::{PortVlans, VlanEdits, VlanId, VlanSet};

    const DEFAULT_PVID: Option<VlanId> = Some(VlanId::DEFAULT);

    /// What a command does with the VLAN that it names.
    #[derive(Clone, Copy)]
    enum Action {
        Remove,
        AddTagged,
        AddUntagged,
        SetPvid,
    }

    #[derive(Clone, Copy)]
    struct Command {
        action: Action,
        vlan: VlanId,
    }

    /// Returns each action on each of the VLANs 1 to 3.
    fn all_commands() -> Vec<Command> {
        let mut commands = Vec::new();
        for action in [Action::Remove, Action::AddTagged, Action::AddUntagged, Action::SetPvid] {
            for vlan in (1..=3).filter_map(VlanId::new) {
                commands.push(Command { action, vlan });
            }
        }
        commands
    }

    /// Runs the commands on a new port, and checks the recorded edits after each of them.
    fn assert_edits_follow(commands: [Command; 3]) {
        let mut port = PortVlans::from_default_pvid(DEFAULT_PVID);
        let mut edits = VlanEdits::default();
        for Command { action, vlan } in commands {
            let named_vlans = VlanSet::from_iter([vlan]);
            match action {
                Action::Remove => port.remove(&named_vlans),
                Action::AddTagged => port.add_tagged(&named_vlans),
                Action::AddUntagged => port.add_untagged(&named_vlans),
                Action::SetPvid => {
                    port.add_untagged(&named_vlans);
                    port.pvid = Some(vlan);
                }
            }

            edits = edits.updated_for_vlan_command(&named_vlans, &port, DEFAULT_PVID);
            let new_port = PortVlans::from_default_pvid(DEFAULT_PVID);
            assert_eq!(edits.port_vlans_with_edits_reverted(port.clone(), DEFAULT_PVID), new_port);
            assert_eq!(edits.port_vlans_with_edits_applied(new_port, DEFAULT_PVID), port);
        }
    }

    #[test]
    fn edits_replay_and_revert_any_three_commands() {
        let commands = all_commands();
        for &first in &commands {
            for &second in &commands {
                for &third in &commands {
                    assert_edits_follow([first, second, third]);
                }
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
        assert_eq!(edits.port_vlans_with_edits_applied(port.clone(), DEFAULT_PVID), port);
        assert_eq!(
            edits.port_vlans_with_edits_reverted(port, DEFAULT_PVID).tagged.to_string(),
            "30"
        );
    }
}
