//! Steps that change the host's own network configuration, as opposed to a container's.
//!
//! The addresses and routes that move to a bridge were set up by other programs, so they are
//! carried as `RawAddress` and `RawRoute`, with attributes such as lifetimes.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::step::shell_command::{
    build_ip_command_prefix_for_family, format_announce_commands, format_iptables_deletes,
    join_lines,
};
use netpipe_base::{NsenterPrefix, command, split_words};
use netpipe_spec::{IfName, Mac};
use netpipe_sys::arp_probe::NeighbourQuery;
use netpipe_sys::firewall::RouteAcceptRule;
use netpipe_sys::raw_ip_config::{RawAddress, RawRoute, StaticNeighbour};

/// One change to the host's IP configuration. Most variants are one kernel message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HostIpConfigStep {
    /// Adds an address to an interface, with the attributes that it had on another interface.
    AddAddress {
        dev: IfName,
        address: RawAddress,
    },
    DelAddress {
        dev: IfName,
        address: RawAddress,
    },
    RenewAddress {
        dev: IfName,
        address: RawAddress,
    },
    /// Changes an IPv6 address's prefix length and keeps it the preferred source of its routes,
    /// with several messages.
    SetPrefix {
        dev: IfName,
        ip: IpNetwork,
        before: IpNetwork,
    },
    /// Adds a route ahead of the routes to the same destination through other interfaces.
    AddRoute {
        dev: IfName,
        route: RawRoute,
    },
    DelRoute {
        dev: IfName,
        route: RawRoute,
    },
    AddNeighbour {
        dev: IfName,
        neighbour: StaticNeighbour,
    },
    DelNeighbour {
        dev: IfName,
        neighbour: StaticNeighbour,
    },
    SetMac {
        name: IfName,
        mac: Mac,
        before: Mac,
    },
    SetAdmin {
        name: IfName,
        up: bool,
    },
    /// Lowers a bridge's MTU to that of its new port, unless the kernel already has.
    LimitMtu {
        bridge: IfName,
        mtu: u32,
        before: u32,
    },
    /// Restores the bridge MTU that [`HostIpConfigStep::LimitMtu`] lowered, unless the kernel
    /// already has.
    RestoreMtu {
        bridge: IfName,
        /// The port's MTU in bytes, which is the bridge's MTU if it was lowered.
        limited: u32,
        before: u32,
    },
    /// Waits for neighbours to answer probes. Changes nothing.
    Confirm {
        dev: IfName,
        mac: Mac,
        queries: Vec<NeighbourQuery>,
        seconds: u32,
    },
    /// Announces the host's addresses to its neighbours, with several frames.
    Announce {
        dev: IfName,
        mac: Mac,
        addresses: Vec<IpAddr>,
    },
    /// Adds firewall rules that accept the packets of a route's subnet, in one transaction.
    AddRules(Vec<RouteAcceptRule>),
    DelRules(Vec<RouteAcceptRule>),
}

impl HostIpConfigStep {
    pub fn inverse(&self) -> Option<Self> {
        Some(match self.clone() {
            Self::AddAddress { dev, address } => Self::DelAddress { dev, address },
            Self::DelAddress { dev, address } => Self::AddAddress { dev, address },
            Self::SetPrefix { dev, ip, before } => Self::SetPrefix { dev, ip: before, before: ip },
            Self::AddRoute { dev, route } => Self::DelRoute { dev, route },
            Self::DelRoute { dev, route } => Self::AddRoute { dev, route },
            Self::AddNeighbour { dev, neighbour } => Self::DelNeighbour { dev, neighbour },
            Self::DelNeighbour { dev, neighbour } => Self::AddNeighbour { dev, neighbour },
            Self::SetMac { name, mac: before, before: mac } => Self::SetMac { name, mac, before },
            Self::SetAdmin { name, up } => Self::SetAdmin { name, up: !up },
            Self::LimitMtu { bridge, mtu, before } => {
                Self::RestoreMtu { bridge, limited: mtu, before }
            }
            Self::AddRules(rules) => Self::DelRules(rules),
            Self::DelRules(rules) => Self::AddRules(rules),
            Self::RenewAddress { .. }
            | Self::RestoreMtu { .. }
            | Self::Confirm { .. }
            | Self::Announce { .. } => return None,
        })
    }

    pub fn to_shell_command(&self) -> String {
        match self {
            Self::AddAddress { dev, address } => {
                command!("ip address add", ..split_words(address), "dev", dev).to_string()
            }
            Self::DelAddress { dev, address } => {
                command!("ip address del", address.ip, "dev", dev).to_string()
            }
            Self::RenewAddress { dev, address } => {
                command!("ip address replace", ..split_words(address), "dev", dev).to_string()
            }
            Self::SetPrefix { dev, ip, before } => join_lines([
                command!("ip address del", before, "dev", dev),
                command!("ip address add", ip, "dev", dev, "nodad"),
            ]),
            Self::AddRoute { dev, route } => format_route_command("prepend", dev, route),
            Self::DelRoute { dev, route } => format_route_command("del", dev, route),
            Self::AddNeighbour { dev, neighbour } => format_neighbour_addition(dev, neighbour),
            Self::DelNeighbour { dev, neighbour } => {
                let verb =
                    command!("ip neigh del").append_literal_if(neighbour.mac.is_none(), "proxy");
                command!(..verb, neighbour.ip, "dev", dev).into()
            }
            Self::SetMac { name, mac, .. } => {
                command!("ip link set", name, "address", mac).to_string()
            }
            Self::SetAdmin { name, up } => {
                command!("ip link set", name, if *up { "up" } else { "down" }).to_string()
            }
            Self::LimitMtu { bridge, mtu, .. } => {
                command!("ip link set", bridge, "mtu", mtu).to_string()
            }
            Self::RestoreMtu { bridge, before, .. } => {
                command!("ip link set", bridge, "mtu", before).to_string()
            }
            Self::Confirm { dev, queries, seconds, .. } => {
                join_lines(queries.iter().map(|query| match query.neighbour {
                    IpAddr::V4(v4) => {
                        command!("arping -q -f -w", seconds, "-I", dev, "-s", query.source, v4)
                    }
                    IpAddr::V6(v6) => command!("ndisc6 -q -1 -w", format!("{seconds}000"), v6, dev),
                }))
            }
            Self::Announce { dev, addresses, .. } => {
                format_announce_commands(NsenterPrefix::NONE, dev, addresses)
            }
            Self::AddRules(rules) => join_lines(rules),
            Self::DelRules(rules) => format_iptables_deletes(rules),
        }
    }
}

fn format_route_command(verb: &str, dev: &IfName, route: &RawRoute) -> String {
    let ip = build_ip_command_prefix_for_family(route.destination);
    command!(..ip, "route", verb, ..split_words(route), "dev", dev).into()
}

pub(super) fn format_neighbour_addition(
    dev: &IfName,
    StaticNeighbour { ip, mac }: &StaticNeighbour,
) -> String {
    match mac {
        Some(mac) => {
            command!("ip neigh replace", ip, "lladdr", mac, "dev", dev, "nud permanent").into()
        }
        None => command!("ip neigh add proxy", ip, "dev", dev).into(),
    }
}
