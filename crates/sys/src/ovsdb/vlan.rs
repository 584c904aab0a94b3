//! Converts between netpipe's VLAN modes and the VLAN columns of the Port table
//! (ovs-vswitchd.conf.db(5), "VLAN Configuration").

use serde_json::{Value, json};

use super::read::OvsPortRow;
use super::value;
use netpipe_spec::{PortVlanMode, PortVlans, VlanId, VlanSet};

/// Returns the `vlan_mode` for a trunk. A trunk without a native VLAN drops untagged frames.
fn trunk_vlan_mode(native: Option<VlanId>) -> &'static str {
    match native {
        None => "trunk",
        Some(_) => "native-untagged",
    }
}

pub fn vsctl_vlan_column_values(vlan: Option<&PortVlanMode>) -> Vec<(&'static str, String)> {
    match vlan {
        None => Vec::new(),
        Some(PortVlanMode::Access(id)) => vec![("tag", id.to_string())],
        Some(PortVlanMode::Trunk(trunk)) => {
            let native = trunk.native();
            let tagged_ids: Vec<_> = trunk.tagged().ids().map(|id| id.to_string()).collect();
            let mut columns = vec![("vlan_mode", trunk_vlan_mode(native).to_owned())];
            if let Some(native) = native {
                columns.push(("tag", native.to_string()));
            }
            columns.push(("trunks", tagged_ids.join(",")));
            columns
        }
    }
}

pub(super) fn fill_port_row_vlan_columns(vlan: Option<&PortVlanMode>, row: &mut Value) {
    match vlan {
        None => {}
        Some(PortVlanMode::Access(id)) => row["tag"] = json!(id.get()),
        Some(PortVlanMode::Trunk(trunk)) => {
            row["vlan_mode"] = json!(trunk_vlan_mode(trunk.native()));
            row["trunks"] = value::encode_set(trunk.tagged().ids().map(|id| json!(id.get())));
            if let Some(native) = trunk.native() {
                row["tag"] = json!(native.get());
            }
        }
    }
}

impl OvsPortRow {
    /// Returns the port's access VLAN or trunk list, or `None` if it is neither an access port nor
    /// has a list of tagged VLANs, as when it carries all VLANs.
    pub fn access_or_trunk_vlan(&self) -> Option<PortVlanMode> {
        let mode = self.vlan_mode.as_deref().unwrap_or_default();
        // In mode `trunk`, Open vSwitch ignores the tag.
        let tag = match mode {
            "trunk" => None,
            _ => self.tag.and_then(VlanId::new),
        };
        if tag.is_some() && !mode.starts_with("native") {
            return tag.map(PortVlanMode::Access);
        }

        let mut vlans = PortVlans::from_default_pvid(tag);
        vlans.tagged = self
            .trunks
            .iter()
            .copied()
            .filter_map(VlanId::new)
            .filter(|id| Some(*id) != tag)
            .collect();
        vlans.as_trunk().map(PortVlanMode::Trunk)
    }

    /// Converts the port's VLANs to Linux bridge terms. Returns `None` for a port that carries all
    /// VLANs, and for a trunk without a native VLAN that includes VLAN 0 (untagged frames), which a
    /// Linux bridge cannot express.
    pub fn to_linux_bridge_vlans(&self) -> Option<PortVlans> {
        let vlans = PortVlans::from(&self.access_or_trunk_vlan()?);
        (vlans.pvid.is_some() || !self.trunks.contains(&0)).then_some(vlans)
    }

    pub fn matches_vlan_config(&self, vlan: Option<&PortVlanMode>) -> bool {
        let is_mode_unset_or = |allowed_modes: &[&str]| match self.vlan_mode.as_deref() {
            None => true,
            Some(mode) => allowed_modes.contains(&mode),
        };

        match vlan {
            None => self.tag.is_none() && self.trunks.is_empty(),
            Some(PortVlanMode::Access(id)) => {
                self.tag == Some(id.get()) && is_mode_unset_or(&["access"])
            }
            Some(PortVlanMode::Trunk(trunk)) => {
                let native = trunk.native();
                let trunks: VlanSet = self
                    .trunks
                    .iter()
                    .copied()
                    .filter_map(VlanId::new)
                    .collect();
                // A trunk with a native VLAN must have an explicit `vlan_mode`, because Open
                // vSwitch treats a port with a `tag` and no mode as an access port.
                let has_expected_mode = match native {
                    None => is_mode_unset_or(&["trunk"]),
                    Some(_) => self.vlan_mode.as_deref() == Some(trunk_vlan_mode(native)),
                };
                has_expected_mode
                    && self.tag == native.map(VlanId::get)
                    && trunks == *trunk.tagged()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::read::OvsPortRow;
    use netpipe_spec::PortVlanMode;

    fn sample_port(tag: Option<u16>, trunks: &[u16], mode: Option<&str>) -> OvsPortRow {
        OvsPortRow {
            tag,
            trunks: trunks.to_vec(),
            vlan_mode: mode.map(str::to_owned),
            ..OvsPortRow::default()
        }
    }

    #[test]
    fn a_port_is_compared_with_what_was_asked_for() {
        let matches_spec = |port: &OvsPortRow, text: &str| {
            let vlan: PortVlanMode = text.parse().unwrap();
            port.matches_vlan_config(Some(&vlan))
        };

        assert!(sample_port(None, &[], None).matches_vlan_config(None));
        assert!(!sample_port(Some(1), &[], None).matches_vlan_config(None));
        assert!(matches_spec(&sample_port(Some(10), &[], None), "10"));
        assert!(!matches_spec(
            &sample_port(Some(10), &[], Some("native-tagged")),
            "10"
        ));
        assert!(!matches_spec(&sample_port(Some(11), &[], None), "10"));

        assert!(matches_spec(
            &sample_port(None, &[20, 10], None),
            "trunk:10,20"
        ));
        assert!(!matches_spec(
            &sample_port(None, &[20], None),
            "trunk:10,20"
        ));
        let native = sample_port(Some(5), &[10], Some("native-untagged"));
        assert!(matches_spec(&native, "trunk:10,native=5"));
        assert!(!matches_spec(&native, "trunk:10"));
    }
}
