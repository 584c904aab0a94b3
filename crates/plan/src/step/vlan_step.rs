//! Changes to the VLANs of a bridge.

use std::mem::swap;

use netpipe_spec::{IfName, PortVlans, VlanProtocol, VlanSet};

/// One change to the VLANs of a bridge or of a port of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VlanStep {
    SetFiltering {
        bridge: IfName,
        on: bool,
        before: bool,
    },
    /// Sets how a bridge expects VLANs to be marked.
    SetProtocol {
        bridge: IfName,
        protocol: VlanProtocol,
        before: VlanProtocol,
    },
    /// Puts a port into just these VLANs: one message for those that it gets, and one for
    /// those that it loses.
    SetPortVlans {
        port: IfName,
        /// Whether it is the bridge itself: what the host has to do with.
        own: bool,
        wanted: PortVlans,
        before: PortVlans,
    },
}

impl VlanStep {
    /// The step that turns a bridge's VLAN filtering on.
    pub fn new_enable_filtering(bridge: &IfName) -> Self {
        Self::SetFiltering {
            bridge: bridge.clone(),
            on: true,
            before: false,
        }
    }

    pub fn inverse(&self) -> Self {
        let mut undo = self.clone();
        match &mut undo {
            Self::SetFiltering { on, before, .. } => swap(on, before),
            Self::SetProtocol {
                protocol, before, ..
            } => swap(protocol, before),
            Self::SetPortVlans { wanted, before, .. } => swap(wanted, before),
        }
        undo
    }

    pub fn to_shell_command(&self) -> String {
        match self {
            Self::SetFiltering { bridge, on, .. } => format!(
                "ip link set {bridge} type bridge vlan_filtering {}",
                u8::from(*on)
            ),
            Self::SetProtocol {
                bridge, protocol, ..
            } => format!("ip link set {bridge} type bridge vlan_protocol {protocol}"),
            Self::SetPortVlans {
                port,
                own,
                wanted,
                before,
            } => format_bridge_vlan_commands(port, *own, &PortVlanDiff::between(before, wanted)),
        }
    }
}

/// The steps that move a port from some VLANs to others.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PortVlanDiff {
    pub gets: PortVlans,
    pub loses: VlanSet,
}

impl PortVlanDiff {
    /// The least changes that make `before` to `wanted`.
    pub fn between(before: &PortVlans, wanted: &PortVlans) -> Self {
        let mut gets = PortVlans {
            tagged: wanted.tagged.without(&before.tagged),
            untagged: wanted.untagged.without(&before.untagged),
            pvid: None,
        };
        if wanted.pvid != before.pvid {
            // A new one takes the place of the old one; without a new one, the old one is
            // said anew without that trait, if it stays.
            let told = wanted.pvid.or(before.pvid);
            if let Some(id) = told.filter(|id| wanted.contains(*id)) {
                if wanted.untagged.contains(id) {
                    gets.untagged.insert(id)
                } else {
                    gets.tagged.insert(id)
                };
            }
        }
        // A changed VLAN is set with all of its properties.
        gets.pvid = wanted.pvid.filter(|pvid| gets.contains(*pvid));
        Self {
            gets,
            loses: before.all_vlans().without(&wanted.all_vlans()),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.gets.is_empty() && self.loses.is_empty()
    }
}

fn format_bridge_vlan_commands(port: &IfName, own: bool, changes: &PortVlanDiff) -> String {
    let own = if own { " self" } else { "" };
    let mut lines = Vec::new();
    for (ids, untagged) in [
        (&changes.gets.tagged, ""),
        (&changes.gets.untagged, " untagged"),
    ] {
        let pvid = changes.gets.pvid.filter(|pvid| ids.contains(*pvid));
        let others = ids.without(&pvid.into_iter().collect());
        for range in others.range_strings() {
            lines.push(format!(
                "bridge vlan add dev {port} vid {range}{untagged}{own}"
            ));
        }
        if let Some(pvid) = pvid {
            lines.push(format!(
                "bridge vlan add dev {port} vid {pvid} pvid{untagged}{own}"
            ));
        }
    }
    for range in changes.loses.range_strings() {
        lines.push(format!("bridge vlan del dev {port} vid {range}{own}"));
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::VlanStep;
    use netpipe_spec::PortVlans;

    fn set_port_vlans_step(before: PortVlans, wanted: PortVlans) -> VlanStep {
        VlanStep::SetPortVlans {
            port: "port0".parse().unwrap(),
            own: false,
            wanted,
            before,
        }
    }

    fn parse_port_vlans(text: &str) -> PortVlans {
        PortVlans::from(&text.parse().unwrap())
    }

    #[test]
    fn only_what_differs_is_said() {
        for (before, wanted, commands) in [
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
                set_port_vlans_step(parse_port_vlans(before), parse_port_vlans(wanted))
                    .to_shell_command(),
                commands
            );
        }
    }

    #[test]
    fn a_trait_is_taken_from_a_vlan_that_stays() {
        let before = parse_port_vlans("10");
        let mut wanted = before.clone();
        wanted.pvid = None;
        assert_eq!(
            set_port_vlans_step(before, wanted).to_shell_command(),
            "bridge vlan add dev port0 vid 10 untagged"
        );
    }
}
