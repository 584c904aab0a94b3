//! Converts between netpipe's VLAN modes and the VLAN columns of an Open vSwitch port
//! (ovs-vswitchd.conf.db(5), "VLAN Configuration").
//!
//! `tag` is an access port's VLAN or a trunk's native one, and `trunks` has the tagged VLANs. If
//! `vlan_mode` is unset, Open vSwitch infers it from whether there is a tag, so different rows can
//! mean the same thing, and a comparison has to allow for that.

use serde_json::{Value, json};

use super::read::OvsPortRow;
use super::value;
use netpipe_spec::{PortVlanMode, PortVlans, VlanId, VlanSet};

/// The VLAN of untagged frames on a trunk (ovs-vswitchd.conf.db(5), `trunks`).
const UNTAGGED_VLAN: u16 = 0;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OvsPortVlans {
    /// Every frame, with its tag unchanged. This is the default of Open vSwitch, and suits an uplink.
    All,
    /// Only frames that are in no VLAN. `vlan_mode` stays unset, so that a `tag` from an
    /// administrator makes an access port.
    Untagged,
    Only(PortVlanMode),
    /// The columns as somebody else has set them.
    Custom {
        tag: Option<u16>,
        trunks: Vec<u16>,
        vlan_mode: Option<String>,
    },
}

impl OvsPortVlans {
    pub fn for_container(vlan: Option<PortVlanMode>) -> Self {
        vlan.map_or(Self::Untagged, Self::Only)
    }

    pub fn given_vlan_mode_or_all_vlans(vlan: Option<PortVlanMode>) -> Self {
        vlan.map_or(Self::All, Self::Only)
    }
}

/// Returns the `vlan_mode` for a trunk. A trunk without a native VLAN drops untagged frames.
fn trunk_vlan_mode(native: Option<VlanId>) -> &'static str {
    match native {
        None => "trunk",
        Some(_) => "native-untagged",
    }
}

/// Returns the name and value of each column that `ovs-vsctl` must set for `vlan`.
pub fn vsctl_vlan_column_values(vlan: &OvsPortVlans) -> Vec<(&'static str, String)> {
    match vlan {
        OvsPortVlans::All => Vec::new(),
        OvsPortVlans::Untagged => vec![("trunks", UNTAGGED_VLAN.to_string())],
        OvsPortVlans::Only(PortVlanMode::Access(id)) => vec![("tag", id.to_string())],
        OvsPortVlans::Only(PortVlanMode::Trunk(trunk)) => {
            let native = trunk.native();
            let tagged_ids: Vec<_> = trunk.tagged().ids().map(|id| id.to_string()).collect();
            let mut columns = vec![("vlan_mode", trunk_vlan_mode(native).to_owned())];
            if let Some(native) = native {
                columns.push(("tag", native.to_string()));
            }
            columns.push(("trunks", tagged_ids.join(",")));
            columns
        }
        OvsPortVlans::Custom { tag, trunks, vlan_mode } => {
            let trunks: Vec<_> = trunks.iter().map(u16::to_string).collect();
            let mut columns = Vec::from_iter(vlan_mode.clone().map(|mode| ("vlan_mode", mode)));
            columns.extend(tag.map(|tag| ("tag", tag.to_string())));
            columns.extend((!trunks.is_empty()).then(|| ("trunks", trunks.join(","))));
            columns
        }
    }
}

/// Sets the columns of `row` that `vlan` needs, and leaves the others as they are.
pub(super) fn fill_port_row_vlan_columns(vlan: &OvsPortVlans, row: &mut Value) {
    match vlan {
        OvsPortVlans::All => {}
        OvsPortVlans::Untagged => row["trunks"] = value::encode_set([json!(UNTAGGED_VLAN)]),
        OvsPortVlans::Only(PortVlanMode::Access(id)) => row["tag"] = json!(id.get()),
        OvsPortVlans::Only(PortVlanMode::Trunk(trunk)) => {
            row["vlan_mode"] = json!(trunk_vlan_mode(trunk.native()));
            row["trunks"] = value::encode_set(trunk.tagged().ids().map(|id| json!(id.get())));
            if let Some(native) = trunk.native() {
                row["tag"] = json!(native.get());
            }
        }
        OvsPortVlans::Custom { tag, trunks, vlan_mode } => {
            row["tag"] = value::encode_set(tag.iter().map(|tag| json!(tag)));
            row["trunks"] = value::encode_set(trunks.iter().map(|id| json!(id)));
            row["vlan_mode"] = value::encode_set(vlan_mode.iter().map(|mode| json!(mode)));
        }
    }
}

impl OvsPortRow {
    /// Returns the port's VLAN columns, unless they are empty or those of [`OvsPortVlans::Untagged`].
    pub fn vlans_unless_default_or_untagged(&self) -> Option<OvsPortVlans> {
        let has_trunk = self.trunks.iter().any(|id| *id != UNTAGGED_VLAN);
        (has_trunk || self.tag.is_some() || self.vlan_mode.is_some()).then(|| {
            OvsPortVlans::Custom {
                tag: self.tag,
                trunks: self.trunks.clone(),
                vlan_mode: self.vlan_mode.clone(),
            }
        })
    }

    /// Returns the port's access VLAN or its trunk. Returns `None` if its columns describe neither,
    /// as when it carries all VLANs.
    pub fn access_or_trunk_vlan(&self) -> Option<PortVlanMode> {
        let tag = self.tag.and_then(VlanId::new);
        match self.vlan_mode.as_deref().unwrap_or_default() {
            // In this mode, Open vSwitch ignores the tag.
            "trunk" => self.to_trunk(None),
            mode if mode.starts_with("native") => self.to_trunk(tag),
            // In any other mode, including `dot1q-tunnel`, treat a port with a tag as an access
            // port.
            _ => match tag {
                Some(id) => Some(PortVlanMode::Access(id)),
                None => self.to_trunk(None),
            },
        }
    }

    fn to_trunk(&self, native: Option<VlanId>) -> Option<PortVlanMode> {
        let mut vlans = PortVlans::from_default_pvid(native);
        vlans.tagged = self.trunk_ids().filter(|id| Some(*id) != native).collect();
        vlans.as_trunk().map(PortVlanMode::Trunk)
    }

    fn trunk_ids(&self) -> impl Iterator<Item = VlanId> {
        self.trunks.iter().copied().filter_map(VlanId::new)
    }

    /// Converts the port's VLANs to Linux bridge terms. Returns `None` if a Linux bridge cannot
    /// express them, as for a port that carries all VLANs.
    pub fn to_linux_bridge_vlans(&self) -> Option<PortVlans> {
        let mut vlans = PortVlans::from(&self.access_or_trunk_vlan()?);
        // VLAN 0 in `trunks` stands for untagged frames, which a Linux bridge admits only to a PVID.
        let passes_untagged_without_pvid =
            self.trunks.contains(&UNTAGGED_VLAN) && vlans.pvid.is_none();
        if passes_untagged_without_pvid {
            return None;
        }

        // A `native-tagged` port assigns untagged frames to its native VLAN, but sends that VLAN's
        // frames with a tag.
        if self.vlan_mode.as_deref() == Some("native-tagged") {
            let native = VlanSet::from_iter(vlans.pvid);
            vlans.add_tagged(&native);
        }
        Some(vlans)
    }

    /// Returns whether the port's VLAN columns match those that netpipe writes for `vlan`. An unset
    /// `vlan_mode` matches the mode that Open vSwitch infers.
    ///
    /// Where no VLAN was requested, an administrator may choose one. So `None` matches every port but
    /// one without VLAN settings, which is in all VLANs.
    pub fn matches_vlan_config(&self, vlan: Option<&PortVlanMode>) -> bool {
        let is_mode_unset_or = |allowed_modes: &[&str]| match self.vlan_mode.as_deref() {
            None => true,
            Some(mode) => allowed_modes.contains(&mode),
        };

        match vlan {
            None => self.tag.is_some() || self.vlan_mode.is_some() || !self.trunks.is_empty(),
            Some(PortVlanMode::Access(id)) => {
                self.tag == Some(id.get()) && is_mode_unset_or(&["access"])
            }
            Some(PortVlanMode::Trunk(trunk)) => {
                let native = trunk.native();
                let trunks: VlanSet = self.trunk_ids().collect();
                // A trunk with a native VLAN must have an explicit `vlan_mode`, because Open
                // vSwitch treats a port with a `tag` and no mode as an access port.
                let has_expected_mode = match native {
                    None => is_mode_unset_or(&["trunk"]),
                    Some(_) => self.vlan_mode.as_deref() == Some(trunk_vlan_mode(native)),
                };
                has_expected_mode
                    && !self.trunks.contains(&UNTAGGED_VLAN)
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

    fn tagged_port(tag: u16) -> OvsPortRow {
        OvsPortRow { tag: Some(tag), ..OvsPortRow::default() }
    }

    fn trunk_port(trunks: &[u16]) -> OvsPortRow {
        OvsPortRow { trunks: trunks.to_vec(), ..OvsPortRow::default() }
    }

    fn with_mode(port: OvsPortRow, mode: &str) -> OvsPortRow {
        OvsPortRow { vlan_mode: Some(mode.to_owned()), ..port }
    }

    #[test]
    fn a_native_tagged_port_sends_its_native_vlan_with_a_tag() {
        for (mode, expected) in [
            ("native-tagged", "10,20 tagged, PVID 10"),
            ("native-untagged", "20 tagged, 10 untagged, PVID 10"),
        ] {
            let port = OvsPortRow { tag: Some(10), ..with_mode(trunk_port(&[20]), mode) };
            assert_eq!(port.to_linux_bridge_vlans().unwrap().to_string(), expected);
        }
    }

    #[test]
    fn a_port_without_a_requested_vlan_needs_some_setting() {
        assert!(!OvsPortRow::default().matches_vlan_config(None));
        assert!(trunk_port(&[0]).matches_vlan_config(None));
        assert!(tagged_port(10).matches_vlan_config(None));
        assert!(with_mode(OvsPortRow::default(), "access").matches_vlan_config(None));
    }

    #[test]
    fn a_port_is_compared_with_what_was_asked_for() {
        let matches_spec = |port: &OvsPortRow, text: &str| {
            let vlan: PortVlanMode = text.parse().unwrap();
            port.matches_vlan_config(Some(&vlan))
        };

        assert!(!matches_spec(&trunk_port(&[0, 10]), "trunk:10"));
        assert!(matches_spec(&tagged_port(10), "10"));
        assert!(!matches_spec(&with_mode(tagged_port(10), "native-tagged"), "10"));
        assert!(!matches_spec(&tagged_port(11), "10"));

        assert!(matches_spec(&trunk_port(&[20, 10]), "trunk:10,20"));
        assert!(!matches_spec(&trunk_port(&[20]), "trunk:10,20"));
        let native = OvsPortRow { tag: Some(5), ..with_mode(trunk_port(&[10]), "native-untagged") };
        assert!(matches_spec(&native, "trunk:10,native=5"));
        assert!(!matches_spec(&native, "trunk:10"));
    }
}
