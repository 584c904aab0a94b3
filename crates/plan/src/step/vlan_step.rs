//! Steps that change the VLANs of a Linux bridge and its ports.
//!
//! A step states a port's complete VLANs before and after, but the kernel takes additions and
//! deletions. `PortVlanDiff` is the smallest such change, so that a VLAN that stays is not
//! interrupted.

use std::mem::swap;

use netpipe_base::command;
use netpipe_spec::{IfName, Mac, PortVlans, VlanId, VlanProtocol, VlanSet};

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VlanStep {
    SetFiltering {
        bridge: IfName,
        on: bool,
        before: bool,
    },
    /// Sets the VLAN protocol of a bridge's tags (802.1Q or 802.1ad).
    SetProtocol {
        bridge: IfName,
        protocol: VlanProtocol,
        before: VlanProtocol,
    },
    /// Gives a port exactly the desired VLANs, with one message for the added VLANs and one for the
    /// removed ones.
    SetPortVlans {
        port: IfName,
        /// Whether `port` is the bridge itself, whose VLANs are those of the host.
        is_bridge_itself: bool,
        desired: PortVlans,
        before: PortVlans,
    },
    /// Keeps the bridge from learning `mac` on another port. The entry goes with the port.
    PinMac {
        port: IfName,
        vlan: VlanId,
        mac: Mac,
    },
}

impl VlanStep {
    pub fn build_enable_vlan_filtering_step(bridge: &IfName) -> Self {
        Self::SetFiltering { bridge: bridge.clone(), on: true, before: false }
    }

    pub fn inverse(&self) -> Self {
        let mut undo = self.clone();
        match &mut undo {
            Self::SetFiltering { on, before, .. } => swap(on, before),
            Self::SetProtocol { protocol, before, .. } => swap(protocol, before),
            Self::SetPortVlans { desired, before, .. } => swap(desired, before),
            Self::PinMac { .. } => {}
        }
        undo
    }

    pub fn to_shell_command(&self) -> String {
        match self {
            Self::SetFiltering { bridge, on, .. } => {
                command!("ip link set", bridge, "type bridge vlan_filtering", u8::from(*on))
                    .to_string()
            }
            Self::SetProtocol { bridge, protocol, .. } => {
                command!("ip link set", bridge, "type bridge vlan_protocol", protocol).to_string()
            }
            Self::SetPortVlans { port, is_bridge_itself, desired, before } => {
                format_bridge_vlan_commands(
                    port,
                    *is_bridge_itself,
                    &PortVlanDiff::between(before, desired),
                )
            }
            Self::PinMac { port, vlan, mac } => command!(
                "bridge fdb replace",
                mac,
                "dev",
                port,
                "vlan",
                vlan,
                "master static sticky"
            )
            .to_string(),
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PortVlanDiff {
    pub to_add: PortVlans,
    pub to_remove: VlanSet,
}

impl PortVlanDiff {
    pub fn between(before: &PortVlans, desired: &PortVlans) -> Self {
        let mut to_add = PortVlans {
            tagged: desired.tagged.without(&before.tagged),
            untagged: desired.untagged.without(&before.untagged),
            pvid: None,
        };

        if desired.pvid != before.pvid {
            // Adding the new PVID replaces the old one. If there is no new PVID and the old VLAN
            // stays, add that VLAN again without the PVID flag.
            let vlan_to_resend = desired.pvid.or(before.pvid);
            if let Some(id) = vlan_to_resend.filter(|id| desired.contains(*id)) {
                if desired.untagged.contains(id) {
                    to_add.untagged.insert(id)
                } else {
                    to_add.tagged.insert(id)
                };
            }
        }

        // Adding a VLAN sets all of its flags, so include the PVID flag where it applies.
        to_add.pvid = desired.pvid.filter(|pvid| to_add.contains(*pvid));
        Self { to_add, to_remove: before.all_vlans().without(&desired.all_vlans()) }
    }

    pub fn is_empty(&self) -> bool {
        self.to_add.is_empty() && self.to_remove.is_empty()
    }
}

fn format_bridge_vlan_commands(
    port: &IfName,
    is_bridge_itself: bool,
    changes: &PortVlanDiff,
) -> String {
    let self_flag = is_bridge_itself.then_some("self");
    let mut lines = Vec::new();

    for (ids, untagged) in
        [(&changes.to_add.tagged, None), (&changes.to_add.untagged, Some("untagged"))]
    {
        let pvid = changes.to_add.pvid.filter(|pvid| ids.contains(*pvid));
        let others = ids.without(&pvid.into_iter().collect());
        for range in others.range_strings() {
            lines.push(
                command!("bridge vlan add dev", port, "vid", range, ..untagged, ..self_flag)
                    .to_string(),
            );
        }
        if let Some(pvid) = pvid {
            lines.push(
                command!("bridge vlan add dev", port, "vid", pvid, "pvid", ..untagged, ..self_flag)
                    .to_string(),
            );
        }
    }

    for range in changes.to_remove.range_strings() {
        lines.push(command!("bridge vlan del dev", port, "vid", range, ..self_flag).to_string());
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::VlanStep;
    use netpipe_spec::PortVlans;

    fn set_port_vlans_step(before: PortVlans, desired: PortVlans) -> VlanStep {
        VlanStep::SetPortVlans {
            port: "port0".parse().unwrap(),
            is_bridge_itself: false,
            desired,
            before,
        }
    }

    fn parse_port_vlans(text: &str) -> PortVlans {
        PortVlans::from(&text.parse().unwrap())
    }

    #[test]
    fn only_what_differs_is_said() {
        for (before, desired, commands) in [
            ("1", "1", ""),
            (
                "1",
                "10",
                "bridge vlan add dev port0 vid 10 pvid untagged\n\
                 bridge vlan del dev port0 vid 1",
            ),
            (
                "1",
                "trunk:10,20-29,native=5",
                "bridge vlan add dev port0 vid 10\n\
                 bridge vlan add dev port0 vid 20-29\n\
                 bridge vlan add dev port0 vid 5 pvid untagged\n\
                 bridge vlan del dev port0 vid 1",
            ),
            (
                "trunk:10-12",
                "trunk:11,native=10",
                "bridge vlan add dev port0 vid 10 pvid untagged\n\
                 bridge vlan del dev port0 vid 12",
            ),
        ] {
            assert_eq!(
                set_port_vlans_step(parse_port_vlans(before), parse_port_vlans(desired))
                    .to_shell_command(),
                commands
            );
        }
    }

    #[test]
    fn a_trait_is_taken_from_a_vlan_that_stays() {
        let before = parse_port_vlans("10");
        let mut desired = before.clone();
        desired.pvid = None;
        assert_eq!(
            set_port_vlans_step(before, desired).to_shell_command(),
            "bridge vlan add dev port0 vid 10 untagged"
        );
    }
}
