//! Changes on a NIC of the host and to links on it.

use std::net::{IpAddr, Ipv6Addr};

use crate::step::new_link::format_type_and_mode_args;
use crate::step::shell_command::nsenter_prefix;
use crate::{NetnsSide, teardown};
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

/// The mode of a link on a NIC.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MacvlanOrIpvlanMode {
    pub mode: NicSubinterfaceMode,
    /// The MACs it accepts, in mode `source`.
    pub sources: Vec<Mac>,
}

impl MacvlanOrIpvlanMode {
    /// Whether the kernel lets a link of the one become the other: `passthru` is chosen when
    /// it is made (`macvlan_changelink` in drivers/net/macvlan.c).
    pub fn can_change_in_place_to(&self, wanted: &Self) -> bool {
        let alone = |manner: &Self| manner.mode == NicSubinterfaceMode::Passthru;
        alone(self) == alone(wanted) && self.mode.link_kind() == wanted.mode.link_kind()
    }
}

/// The host's way to an address of a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostRouteToContainer {
    pub dev: IfName,
    pub ip: IpAddr,
    pub source: Option<IpAddr>,
    /// Its MAC, where it could not be asked for.
    pub mac: Option<Mac>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NicSubinterfaceStep {
    /// Makes a VLAN of a NIC, down.
    AddVlan(NewVlanLink),
    /// Deletes a VLAN that netpipe made, if nothing is on it and it has no addresses.
    DelUnusedVlan {
        name: IfName,
        mark: String,
    },
    /// Makes the host's link that reaches containers on a NIC, down.
    AddShim {
        shim: HostShim,
    },
    /// Marks a link that was made to be marked so: one message.
    Mark {
        side: NetnsSide,
        name: IfName,
        mark: String,
    },
    /// Makes a marked link one that is to be marked.
    Unmark {
        side: NetnsSide,
        name: IfName,
        mark: String,
    },
    /// Has a link in the target treat frames otherwise.
    SetManner {
        name: IfName,
        wanted: MacvlanOrIpvlanMode,
        before: MacvlanOrIpvlanMode,
    },
    /// Gives the host a way to an address of a container: a route, and in ipvlan's case the
    /// MAC.
    AddHostRoute(HostRouteToContainer),
    DelHostRoute(HostRouteToContainer),
    /// Has the host answer for its address on the link that reaches containers.
    AddProxy {
        dev: IfName,
        ip: Ipv6Addr,
    },
}

impl NicSubinterfaceStep {
    /// The inverse of this step. A created link is deleted after its mark was removed, so its birth
    /// group proves the owner.
    pub fn inverse(&self) -> Option<crate::Step> {
        use crate::Step;
        Some(match self.clone() {
            Self::AddVlan(vlan) => Step::Nic(Self::DelUnusedVlan {
                name: vlan.name,
                mark: vlan.mark,
            }),
            Self::AddShim { shim } => teardown::delete_host_shim_step(&shim),
            Self::Mark { side, name, mark } => Step::Nic(Self::Unmark { side, name, mark }),
            Self::Unmark { side, name, mark } => Step::Nic(Self::Mark { side, name, mark }),
            Self::SetManner {
                name,
                wanted: before,
                before: wanted,
            } => Step::Nic(Self::SetManner {
                name,
                wanted,
                before,
            }),
            Self::AddHostRoute(route) => Step::Nic(Self::DelHostRoute(route)),
            Self::DelHostRoute(route) => Step::Nic(Self::AddHostRoute(route)),
            Self::DelUnusedVlan { .. } | Self::AddProxy { .. } => return None,
        })
    }

    /// The equal commands of iproute2. `enter` is what runs a program in the target.
    pub fn to_shell_command(&self, enter: &str) -> String {
        let at = |side: &NetnsSide| nsenter_prefix(*side, enter);
        match self {
            Self::AddVlan(vlan) => format!(
                "ip link add link {} name {} type vlan proto {} id {}",
                vlan.parent, vlan.name, vlan.protocol, vlan.id
            ),
            Self::DelUnusedVlan { name, .. } => format!("ip link del {name}"),
            Self::AddShim { shim } => {
                let address = shim.mac.map(|mac| format!("address {mac} "));
                format!(
                    "ip link add link {} name {} {}{}",
                    shim.parent,
                    shim.name,
                    address.unwrap_or_default(),
                    format_type_and_mode_args(shim.mode, &[])
                )
            }
            Self::Mark { side, name, mark } => {
                format!("{}ip link set {name} alias '{mark}'", at(side))
            }
            Self::Unmark { side, name, .. } => format!("{}ip link set {name} alias ''", at(side)),
            Self::SetManner { name, wanted, .. } => format!(
                "{enter} ip link set {name} {}",
                format_type_and_mode_args(wanted.mode, &wanted.sources)
            ),
            Self::AddHostRoute(route) => format_host_route_commands(route, "add"),
            Self::DelHostRoute(route) => format_host_route_commands(route, "del"),
            Self::AddProxy { dev, ip } => format!("ip neigh add proxy {ip} dev {dev}"),
        }
    }
}

fn format_host_route_commands(route: &HostRouteToContainer, verb: &str) -> String {
    let HostRouteToContainer { dev, ip, mac, .. } = route;
    let neighbour = mac.map(|mac| match verb {
        "add" => format!("ip neigh replace {ip} lladdr {mac} dev {dev} nud permanent\n"),
        _ => format!("ip neigh del {ip} dev {dev}\n"),
    });
    let source = route.source.filter(|_| verb == "add");
    let source = source.map(|ip| format!(" src {ip}"));
    format!(
        "{}ip route {verb} {ip} dev {dev}{} proto static",
        neighbour.unwrap_or_default(),
        source.unwrap_or_default()
    )
}
