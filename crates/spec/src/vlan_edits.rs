//! What commands have done to the VLANs of a bridge port. Only that is recorded, and not the port's
//! whole list, so that a repair leaves the VLANs alone that somebody else has set.

use serde::{Deserialize, Serialize};

use crate::{PortVlanMode, PortVlans, Trunk, VlanId, VlanSet};

/// In the methods, `default` is the VLAN that the bridge gives to new ports.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VlanEdits {
    #[serde(flatten)]
    pub added: PortVlans,
    /// Whether the port leaves the default VLAN before it gets the others.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub no_default: bool,
}

impl VlanEdits {
    pub fn from_trunk(trunk: Option<Trunk>) -> Self {
        trunk.map_or_else(Self::default, |trunk| Self {
            added: PortVlans::from(&PortVlanMode::Trunk(trunk)),
            no_default: true,
        })
    }

    /// The `--trunk` that has the same effect, if there is one.
    pub fn as_trunk(&self) -> Option<Trunk> {
        self.added.as_trunk().filter(|_| self.no_default)
    }

    pub fn is_empty(&self) -> bool {
        self.added.is_empty() && !self.no_default
    }

    pub fn applied_to(&self, mut port: PortVlans, default: Option<VlanId>) -> PortVlans {
        if self.no_default {
            port.remove(&default.into_iter().collect());
        }
        port.add(&self.added.tagged, false);
        port.add(&self.added.untagged, true);
        port.pvid = self.added.pvid.or(port.pvid);
        port
    }

    pub fn reverted_from(&self, mut port: PortVlans, default: Option<VlanId>) -> PortVlans {
        port.remove(&self.added.all_vlans());
        if self.no_default || default.is_some_and(|id| self.added.contains(id)) {
            port.add(&default.into_iter().collect(), true);
            port.pvid = port.pvid.or(default);
        }
        port
    }

    /// These edits together with later ones.
    #[must_use]
    pub fn merged_with(&self, later: &Self) -> Self {
        Self {
            added: later.applied_to(self.added.clone(), None),
            no_default: self.no_default || later.no_default,
        }
    }

    /// These edits after a command that has named some VLANs, and has left the port with `now`.
    #[must_use]
    pub fn updated_for_vlan_command(
        &self,
        named: &VlanSet,
        now: &PortVlans,
        default: Option<VlanId>,
    ) -> Self {
        let is_usual = |id| now.pvid == Some(id) && now.untagged.contains(id);
        let keeps_usual = |id| is_usual(id) && !(self.no_default && self.added.contains(id));
        let no_default = default.is_some_and(|id| !keeps_usual(id));
        let mut own = self.added.all_vlans().union(named);
        // Without the default VLAN, untagged frames need the one that has replaced it.
        let untagged = default.into_iter().chain(now.pvid);
        own.insert_all(&untagged.filter(|_| no_default).collect());
        let mut added = now.clone();
        added.remove(&now.all_vlans().without(&own));
        Self { added, no_default }
    }
}

#[cfg(test)]
mod tests {
    use super::{PortVlans, VlanEdits, VlanId, VlanSet};

    const DEFAULT_PVID: Option<VlanId> = Some(VlanId::DEFAULT);

    #[test]
    fn a_new_port_gets_what_any_commands_have_left() {
        // Each digit is one of four commands on one of three VLANs.
        for mut digits in 0..12_u16.pow(3) {
            let mut port = PortVlans::from_default_pvid(DEFAULT_PVID);
            let mut edits = VlanEdits::default();
            for _ in 0..3 {
                let id = VlanId::new(1 + digits % 3);
                let named: VlanSet = id.into_iter().collect();
                let command = digits / 3 % 4;
                match command {
                    0 => port.remove(&named),
                    _ => port.add(&named, command > 1),
                }
                port.pvid = id.filter(|_| command == 3).or(port.pvid);
                edits = edits.updated_for_vlan_command(&named, &port, DEFAULT_PVID);
                let new = PortVlans::from_default_pvid(DEFAULT_PVID);
                assert_eq!(edits.reverted_from(port.clone(), DEFAULT_PVID), new);
                assert_eq!(edits.applied_to(new, DEFAULT_PVID), port);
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
