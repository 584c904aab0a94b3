//! Follows a frame from one of the host's interfaces down to the links by which it leaves the host.

use std::collections::BTreeMap;

use netpipe_spec::{Mac, PortVlans, VlanId, VlanProtocol};

pub type VlanTag = (VlanId, VlanProtocol);

/// What an interface does with a frame that it is to send.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum InterfaceRole {
    /// Sends it to other machines, as a NIC does.
    #[default]
    Nic,
    Tunnel,
    /// Hands it to a container or a virtual machine.
    Guest,
    /// Hands it to its ports. A bond counts as a bridge without VLAN filtering.
    Bridge(BridgeForwardingSettings),
    Vlan {
        lower: String,
        tag: VlanTag,
    },
    /// A macvlan or an ipvlan.
    Subinterface {
        lower: String,
    },
    /// Lets it enter a bridge at `port`, which is a veth's peer, or an internal port of Open vSwitch itself.
    EntersBridge {
        port: String,
    },
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct BridgeForwardingSettings {
    pub filters_vlans: bool,
    pub protocol: VlanProtocol,
    /// Whether the ports forward nothing while a spanning tree starts.
    pub is_paused: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostInterface {
    pub role: InterfaceRole,
    /// The bridge or bond that takes the frames which this interface receives.
    pub master: Option<String>,
    /// The VLANs as a port, or those of a bridge itself. `None` passes every frame unchanged.
    pub vlans: Option<PortVlans>,
    pub mac: Option<Mac>,
    pub is_up: bool,
    pub has_carrier: bool,
    pub is_created_by_netpipe: bool,
    /// Whether a container's macvlan in mode `passthru` takes the frames.
    pub is_passed_through: bool,
}

/// The host's links, and the ports of Open vSwitch that have no link, by name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostInterfaces(pub BTreeMap<String, HostInterface>);

/// An interface that a frame passes, with the frame's tags there, the outermost first.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FrameHop {
    pub link: String,
    pub tags: Vec<VlanTag>,
}

/// A way that frames take in both directions between an interface and `exit`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FramePath {
    /// The interfaces before `exit`, the uppermost first.
    pub via: Vec<FrameHop>,
    pub exit: FrameHop,
}

impl FramePath {
    pub fn hops(&self) -> impl Iterator<Item = &FrameHop> {
        self.via.iter().chain([&self.exit])
    }

    pub fn passes(&self, link: &str) -> bool {
        self.hops().any(|hop| hop.link == link)
    }
}

impl HostInterfaces {
    pub fn get(&self, name: &str) -> Option<&HostInterface> {
        self.0.get(name)
    }

    pub fn ports_of<'a>(
        &'a self,
        bridge: &'a str,
    ) -> impl Iterator<Item = (&'a String, &'a HostInterface)> {
        let interfaces = self.0.iter();
        interfaces.filter(move |(_, port)| port.master.as_deref() == Some(bridge))
    }

    /// Lists the paths of the frames that the host itself sends and receives on `link`.
    pub fn list_frame_paths_from_link(&self, link: &str) -> Vec<FramePath> {
        let mut paths = Vec::new();
        let start = FrameHop { link: link.into(), tags: Vec::new() };
        self.collect_frame_paths_from_hop(&[], start, &mut paths);
        paths
    }

    fn collect_frame_paths_from_hop(
        &self,
        via: &[FrameHop],
        hop: FrameHop,
        paths: &mut Vec<FramePath>,
    ) {
        let Some(interface) = self.get(&hop.link) else {
            return;
        };
        let is_loop = via.iter().any(|earlier| earlier.link == hop.link);
        if is_loop
            || !interface.is_up
            || self.is_reply_diverted_to_other_interface(interface, &hop, via.last())
        {
            return;
        }

        let hop_to =
            |link: &str, tags: &[VlanTag]| FrameHop { link: link.into(), tags: tags.to_vec() };
        let mut passed = [via, std::slice::from_ref(&hop)].concat();
        let next_hops = match &interface.role {
            InterfaceRole::Nic | InterfaceRole::Tunnel | InterfaceRole::Guest => {
                let via = via.to_vec();
                paths.push(FramePath { via, exit: hop });
                return;
            }
            InterfaceRole::Vlan { lower, tag } => {
                vec![hop_to(lower, &[&[*tag], &hop.tags[..]].concat())]
            }
            InterfaceRole::Subinterface { lower } => vec![hop_to(lower, &hop.tags)],
            InterfaceRole::Bridge(_) => {
                self.list_bridge_egress_hops_for_frame(&hop.link, &hop.link, &hop.tags)
            }
            InterfaceRole::EntersBridge { port } => {
                let Some(bridge) = self.get(port).and_then(|port| port.master.as_ref()) else {
                    return;
                };
                passed.push(hop_to(bridge, &hop.tags));
                self.list_bridge_egress_hops_for_frame(bridge, port, &hop.tags)
            }
        };

        for next_hop in next_hops {
            self.collect_frame_paths_from_hop(&passed, next_hop, paths);
        }
    }

    /// Returns whether a reply that arrives at `hop` goes elsewhere than to `upper`, or to the host if that is `None`.
    ///
    /// A VLAN interface comes before a bridge or macvlan, even while it is down (`__netif_receive_skb_core` in
    /// net/core/dev.c, `vlan_do_receive` in net/8021q/vlan_core.c).
    fn is_reply_diverted_to_other_interface(
        &self,
        interface: &HostInterface,
        hop: &FrameHop,
        upper: Option<&FrameHop>,
    ) -> bool {
        if interface.role == InterfaceRole::Guest {
            return false;
        }

        let upper = upper.map(|upper| &upper.link);
        if let Some(vlan_interface) = self.find_vlan_interface(hop) {
            return upper != Some(vlan_interface);
        }
        let is_internal_port =
            matches!(&interface.role, InterfaceRole::EntersBridge { port } if *port == hop.link);
        match &interface.master {
            Some(master) if !is_internal_port => upper != Some(master),
            _ => interface.is_passed_through,
        }
    }

    /// Returns the VLAN interface for the outermost tag of a frame that arrives at `hop`.
    fn find_vlan_interface(&self, hop: &FrameHop) -> Option<&String> {
        let role = InterfaceRole::Vlan { tag: *hop.tags.first()?, lower: hop.link.clone() };
        let mut interfaces = self.0.iter();
        interfaces.find_map(|(name, interface)| (interface.role == role).then_some(name))
    }

    /// Lists the ports by which a frame that enters at `entry` leaves the bridge, and from which the reply comes back.
    fn list_bridge_egress_hops_for_frame(
        &self,
        bridge: &str,
        entry: &str,
        tags: &[VlanTag],
    ) -> Vec<FrameHop> {
        let role = self.get(bridge).map(|bridge| &bridge.role);
        let (Some(InterfaceRole::Bridge(forwarding)), Some(entry_port)) = (role, self.get(entry))
        else {
            return Vec::new();
        };

        let mut hops = Vec::new();
        for (name, port) in self.ports_of(bridge).filter(|(name, _)| *name != entry) {
            if let Some(sent) = forwarding.compute_egress_vlan_tags(entry_port, port, tags)
                && forwarding.compute_egress_vlan_tags(port, entry_port, &sent).as_deref()
                    == Some(tags)
            {
                hops.push(FrameHop { link: name.clone(), tags: sent });
            }
        }
        hops
    }
}

impl BridgeForwardingSettings {
    /// Returns the tags with which a frame leaves at `to`, or `None` if it does not (`__allowed_ingress` and
    /// `br_handle_vlan` in net/bridge/br_vlan.c).
    fn compute_egress_vlan_tags(
        self,
        from: &HostInterface,
        to: &HostInterface,
        tags: &[VlanTag],
    ) -> Option<Vec<VlanTag>> {
        if self.is_paused {
            return None;
        }
        if !self.filters_vlans {
            return Some(tags.to_vec());
        }

        // A tag of the other protocol is payload.
        let (vlan, inner_tags) = match tags.split_first() {
            Some(((id, protocol), rest)) if *protocol == self.protocol => (Some(*id), rest),
            _ => (from.vlans.as_ref().and_then(|vlans| vlans.pvid), tags),
        };
        let carries_frame = |port: &HostInterface| match &port.vlans {
            Some(vlans) => vlan.is_some_and(|id| vlans.contains(id)),
            None => true,
        };
        if !carries_frame(from) || !carries_frame(to) {
            return None;
        }

        let is_tagged = |id: &VlanId| to.vlans.as_ref().is_none_or(|to| to.tagged.contains(*id));
        let outer_tag = vlan.filter(is_tagged).map(|id| (id, self.protocol));
        Some([outer_tag.as_slice(), inner_tags].concat())
    }
}
