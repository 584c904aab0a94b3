//! Steps for the links that netpipe stacks on a host NIC: a container's macvlan or ipvlan, its
//! parent VLAN link, and the host's shim.
//!
//! The owner mark takes a second step to set. So a link is created in an interface group derived
//! from the mark, and the group identifies it until `Mark` has run.

use std::net::{IpAddr, Ipv6Addr};

use crate::step::new_link::format_type_and_mode_args;
use crate::step::shell_command::{
    format_command_in_target_netns, format_command_on_host_or_target, join_lines,
};
use crate::{NetnsSide, teardown};
use netpipe_base::{NsenterPrefix, command};
use netpipe_registry::nic_link::HostShim;
use netpipe_spec::{IfName, Mac, NicSubinterfaceMode, VlanId, VlanProtocol};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewVlanLink {
    pub name: IfName,
    pub parent: IfName,
    pub id: VlanId,
    pub protocol: VlanProtocol,
    pub mark: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SubinterfaceModeSettings {
    pub mode: NicSubinterfaceMode,
    /// The source MACs that the link accepts in macvlan mode `source`.
    pub sources: Vec<Mac>,
}

impl SubinterfaceModeSettings {
    /// Returns whether the kernel can change a link from this mode to `desired`. `passthru` can
    /// only be chosen at creation (`macvlan_changelink` in drivers/net/macvlan.c).
    pub fn can_change_in_place_to(&self, desired: &Self) -> bool {
        let is_passthru = |settings: &Self| settings.mode == NicSubinterfaceMode::Passthru;
        is_passthru(self) == is_passthru(desired)
            && self.mode.link_kind() == desired.mode.link_kind()
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostRouteToContainer {
    /// The route's link: the host's own macvlan or ipvlan link on the NIC (the shim).
    pub dev: IfName,
    pub ip: IpAddr,
    /// The route's preferred source address.
    pub source: Option<IpAddr>,
    /// The container's MAC for a static neighbour entry, where ARP cannot resolve it (ipvlan).
    pub mac: Option<Mac>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NicSubinterfaceStep {
    /// Creates a VLAN link on a NIC, initially down.
    AddVlan(NewVlanLink),
    /// Deletes a VLAN link that netpipe created, if no link uses it and it has no addresses.
    DelUnusedVlan {
        name: IfName,
        mark: String,
    },
    /// Creates the shim through which the host reaches containers on a NIC, initially down.
    AddShim {
        shim: HostShim,
    },
    /// Sets the alias `mark` on a link that was created in the interface group derived from `mark`,
    /// and takes the link out of that group, in one message.
    Mark {
        side: NetnsSide,
        name: IfName,
        mark: String,
    },
    /// Undoes `Mark`: clears the link's alias, and returns it to the interface group that it was
    /// created in.
    Unmark {
        side: NetnsSide,
        name: IfName,
        mark: String,
    },
    /// Changes the mode of a macvlan or ipvlan link in the target.
    SetMode {
        name: IfName,
        desired: SubinterfaceModeSettings,
        before: SubinterfaceModeSettings,
    },
    /// Adds the host's route to a container's address, and for ipvlan also a static neighbour
    /// entry.
    AddHostRoute(HostRouteToContainer),
    DelHostRoute(HostRouteToContainer),
    /// Adds a proxy neighbour entry, so that the host answers for one of its IPv6 addresses on its
    /// macvlan or ipvlan link (the shim).
    AddProxy {
        dev: IfName,
        ip: Ipv6Addr,
    },
}

impl NicSubinterfaceStep {
    /// Returns the step that undoes this one. A rollback clears a created link's alias before
    /// deleting the link, so the deletion identifies it by the interface group that it was created
    /// in.
    pub fn inverse(&self) -> Option<crate::Step> {
        use crate::Step;
        Some(match self.clone() {
            Self::AddVlan(vlan) => {
                Step::Nic(Self::DelUnusedVlan { name: vlan.name, mark: vlan.mark })
            }
            Self::AddShim { shim } => teardown::plan_deleting_host_shim(&shim),
            Self::Mark { side, name, mark } => Step::Nic(Self::Unmark { side, name, mark }),
            Self::Unmark { side, name, mark } => Step::Nic(Self::Mark { side, name, mark }),
            Self::SetMode { name, desired: before, before: desired } => {
                Step::Nic(Self::SetMode { name, desired, before })
            }
            Self::AddHostRoute(route) => Step::Nic(Self::DelHostRoute(route)),
            Self::DelHostRoute(route) => Step::Nic(Self::AddHostRoute(route)),
            Self::DelUnusedVlan { .. } | Self::AddProxy { .. } => return None,
        })
    }

    pub fn to_shell_command(&self, enter: &NsenterPrefix) -> String {
        match self {
            Self::AddVlan(vlan) => command!(
                "ip link add link",
                vlan.parent,
                "name",
                vlan.name,
                "type vlan proto",
                vlan.protocol,
                "id",
                vlan.id
            )
            .to_string(),
            Self::DelUnusedVlan { name, .. } => command!("ip link del", name).to_string(),
            Self::AddShim { shim } => command!("ip link add link", shim.parent, "name", shim.name)
                .option("address", shim.mac)
                .words(format_type_and_mode_args(shim.mode, &[]))
                .into(),
            Self::Mark { side, name, mark } => format_command_on_host_or_target(
                *side,
                enter,
                &command!("ip link set", name, "alias").quoted(mark),
            ),
            Self::Unmark { side, name, .. } => format_command_on_host_or_target(
                *side,
                enter,
                &command!("ip link set", name, "alias ''"),
            ),
            Self::SetMode { name, desired, .. } => {
                let mode = format_type_and_mode_args(desired.mode, &desired.sources);
                format_command_in_target_netns(enter, &command!("ip link set", name, ..mode))
            }
            Self::AddHostRoute(route) => format_host_route_commands(route, "add"),
            Self::DelHostRoute(route) => format_host_route_commands(route, "del"),
            Self::AddProxy { dev, ip } => {
                command!("ip neigh add proxy", ip, "dev", dev).to_string()
            }
        }
    }
}

fn format_host_route_commands(route: &HostRouteToContainer, verb: &str) -> String {
    let HostRouteToContainer { dev, ip, mac, .. } = route;
    let neighbour = mac.map(|mac| match verb {
        "add" => command!("ip neigh replace", ip, "lladdr", mac, "dev", dev, "nud permanent"),
        _ => command!("ip neigh del", ip, "dev", dev),
    });
    let source = route.source.filter(|_| verb == "add");
    let route = command!("ip route", verb, ip, "dev", dev).option("src", source);
    join_lines(neighbour.into_iter().chain([route.literal("proto static")]))
}
