//! Changes in a tenant's router, and to the host's NAT.

use std::collections::BTreeSet;
use std::path::PathBuf;

use ipnetwork::IpNetwork;

use crate::command::{del_rules_commands, family, lines, netns_of};
use crate::router::names::PORT_MAC;
use crate::router::stale::Stale;
use crate::router::{Item, Tunnel};
use crate::{ExitStep, Side, Step};
use netpipe_spec::{Hex32, IfName, Mac};
use netpipe_sys::firewall::{Edit, Element, NftTable, Patch, Rule};
use netpipe_sys::wireguard::Peer;

/// The namespace of a step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Within {
    Host,
    /// By its name in /run/netns.
    Router(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RouterStep {
    /// Makes a veth pair whose other end is on the host or in the target, and down. An earlier port of this
    /// name goes: its container's namespace may take a while to end.
    AddPort {
        port: IfName,
        port_mac: Mac,
        side: Side,
        name: IfName,
        mac: Mac,
        mtu: u32,
    },
    DelPort(IfName),
    AddTunnel(Tunnel),
    /// Gives the WireGuard link the key in that file, and changes these peers.
    SetWireguard {
        key_file: PathBuf,
        port: u16,
        gone: Vec<Hex32>,
        new: Vec<Peer>,
    },
    Add(Item),
    Del(Item),
    /// As [`crate::OvsStep::WholeChecksums`].
    WholeChecksums(IfName),
    /// Replaces a table in one batch. Connections from `translated` that began without it are forgotten.
    WriteTable {
        table: NftTable,
        before: BTreeSet<Element>,
        translated: Vec<IpNetwork>,
    },
    /// Deletes a table that has these elements.
    DelTable(&'static str, BTreeSet<Element>),
    /// Changes elements of a table's sets in one batch, and deletes the conntrack entries that become stale.
    EditTable {
        name: &'static str,
        edit: Edit,
        /// The agent hears no event of it.
        is_quiet: bool,
    },
    /// Changes chains and elements of a table in one batch.
    PatchTable(Patch, Stale),
    /// Lets NAT's packets pass the policy of iptables' FORWARD.
    AddRules(Vec<Rule>),
    DelRules(Vec<Rule>),
    Exit(ExitStep),
}

impl Within {
    pub fn step(&self, step: RouterStep) -> Step {
        Step::Router(self.clone(), Box::new(step))
    }
}

impl RouterStep {
    /// Only the steps of an attachment have one. A router or the host's NAT is taken back by applying the
    /// earlier records again.
    pub fn inverse(&self) -> Option<Self> {
        match self {
            Self::AddPort { port, .. } => Some(Self::DelPort(port.clone())),
            Self::Add(item @ Item::Route(_)) => Some(Self::Del(item.clone())),
            _ => None,
        }
    }

    pub fn command(&self, within: &Within, enter: &str) -> String {
        let text = self.bare(enter);
        match within {
            Within::Router(name) if !text.starts_with('#') => {
                format!("ip netns exec {name} {text}")
            }
            _ => text,
        }
    }

    fn bare(&self, enter: &str) -> String {
        match self {
            Self::AddPort {
                port,
                port_mac,
                side,
                name,
                mac,
                mtu,
            } => {
                let netns = if *side == Side::Host {
                    "$$"
                } else {
                    netns_of(enter)
                };
                format!(
                    "ip link add {port} address {port_mac} mtu {mtu} up type veth peer name {name} \
                     address {mac} mtu {mtu} netns {netns}"
                )
            }
            Self::DelPort(port) => format!("ip link del {port}"),
            Self::AddTunnel(Tunnel { name, encap, .. }) => match encap {
                Some(encap) => format!(
                    "# make the {} tunnel {name}, {}",
                    encap.kind,
                    encap.identity()
                ),
                None => format!("# make the WireGuard link {name}"),
            },
            Self::SetWireguard { gone, new, .. } => {
                format!(
                    "# set {} peers of WireGuard, and remove {}",
                    new.len(),
                    gone.len()
                )
            }
            Self::Add(item) => item_command(item, true),
            Self::Del(item) => item_command(item, false),
            Self::WholeChecksums(port) => format!("ethtool -K {port} tx off"),
            Self::WriteTable { table, .. } => {
                format!("# write the nftables table {} {}", table.layer, table.name)
            }
            Self::DelTable(name, _) => format!("nft delete table inet {name}"),
            Self::EditTable { name, edit, .. } => format!(
                "# add {} elements, and delete {}, in the nftables table inet {name}",
                edit.new.len(),
                edit.gone.len()
            ),
            Self::PatchTable(patch, _) => format!("# {patch}"),
            Self::AddRules(rules) => lines(rules),
            Self::DelRules(rules) => del_rules_commands(rules),
            Self::Exit(step) => step.command(),
        }
    }
}

fn item_command(item: &Item, adds: bool) -> String {
    let verb = if adds { "replace" } else { "del" };
    match item {
        Item::Setting { key, value, .. } => format!("sysctl -w '{key}={value}'"),
        Item::Bridge(link) if adds => format!("ip link add {link} address {PORT_MAC} type bridge"),
        Item::Bridge(link) => format!("ip link del {link}"),
        Item::Master(link, bridge) if adds => format!("ip link set {link} master {bridge}"),
        Item::Master(link, _) => format!("ip link set {link} nomaster"),
        Item::Fdb(link, mac, to) => {
            let verb = if adds && *mac == Item::FLOOD {
                "append"
            } else {
                verb
            };
            format!("bridge fdb {verb} {mac} dev {link} dst {to} self permanent")
        }
        Item::Neighbour(link, ip, mac) => {
            format!("ip neigh {verb} {ip} lladdr {mac} dev {link} nud permanent")
        }
        Item::Mtu(link, mtu) => format!("ip link set {link} mtu {mtu}"),
        Item::NoSnooping(link) => format!("ip link set {link} type bridge mcast_snooping 0"),
        Item::Up(link) => format!("ip link set {link} up"),
        Item::Address(link, ip) => format!("ip address {verb} {ip} dev {link}"),
        Item::Route(route) => format!("ip {}route {verb} {route} proto static", family(route.to)),
        Item::MarkedRoute(mark, route) => {
            let (ip, change) = (family(route.to), if adds { "add" } else { "del" });
            format!(
                "ip {ip}route {verb} {route} table {mark} proto static # and: ip {ip}rule {change} fwmark {mark} table {mark}"
            )
        }
    }
}
