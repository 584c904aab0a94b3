//! Steps that change a tenant's router, or the host's NAT.
//!
//! Unlike most steps, few of these have an inverse. A router's desired state follows from netpipe's
//! records, so a failed change is rolled back by applying the earlier records again.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::PathBuf;

use ipnetwork::IpNetwork;

use crate::router::names::ROUTER_PORT_MAC;
use crate::router::stale::StaleRouterFirewallState;
use crate::router::{DesiredOverlayLink, NetnsConfigObject};
use crate::shaping::format_rate_limit_commands;
use crate::step::shell_command::{
    build_ip_command_prefix_for_family, format_announce_commands, format_iptables_deletes,
    join_lines,
};
use crate::{NetnsSide, Step, TenantExitRoutingStep};
use netpipe_base::{NsenterPrefix, ShellCommand, command, split_words};
use netpipe_spec::{HexBytes32, IfName, Mac};
use netpipe_sys::firewall::{
    ForwardAcceptRule, NftTable, NftTablePatch, SetElement, SetElementChanges,
};
use netpipe_sys::qdisc::SharedRateLimit;
use netpipe_sys::route::static_route::StaticRoute;
use netpipe_sys::wireguard::KernelWireguardPeer;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RouterStepNetns {
    Host,
    /// A router's namespace, by its name in /run/netns.
    Router(String),
}

/// One change in the namespace that the enclosing `Step::Router` names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RouterStep {
    /// Creates a veth pair from the router to the host or the target. The end outside the router
    /// stays down. An existing port with this name is deleted first, because its container's
    /// namespace may take a while to disappear.
    AddPort {
        /// The name of the end in the router.
        port: IfName,
        port_mac: Mac,
        /// The namespace of the other end, which `name` and `mac` describe.
        side: NetnsSide,
        name: IfName,
        mac: Mac,
        mtu: u32,
    },
    DelPort(IfName),
    AddTunnel(DesiredOverlayLink),
    /// Gives the WireGuard link the private key in `key_file`, and adds and removes peers.
    SetWireguard {
        key_file: PathBuf,
        port: u16,
        removed_peers: Vec<HexBytes32>,
        new_peers: Vec<KernelWireguardPeer>,
    },
    /// Adds or replaces a configuration object, such as a route, an address or a sysctl.
    Add(NetnsConfigObject),
    Del(NetnsConfigObject),
    /// Disables checksum offload on a router's port, which Open vSwitch's userspace datapath needs.
    DisableChecksumOffload(IfName),
    SetMac(IfName, Mac),
    /// Tells the neighbours of a link that these addresses now have its MAC.
    Announce(IfName, Vec<IpAddr>),
    /// Sets, changes or removes the limit on the rate at which a link sends.
    LimitRate(IfName, Option<SharedRateLimit>),
    /// Replaces an nftables table in one batch. Also deletes the conntrack entries of connections
    /// from the `translated` subnets that began before the table existed.
    WriteTable {
        table: NftTable,
        /// The set elements that the table has now.
        before: BTreeSet<SetElement>,
        translated: Vec<IpNetwork>,
    },
    /// Deletes an nftables table, which currently has these set elements.
    DelTable(&'static str, BTreeSet<SetElement>),
    /// Changes only the elements of a table's sets, in one batch, and deletes the conntrack entries
    /// that become stale.
    EditTable {
        name: &'static str,
        edit: SetElementChanges,
        /// Whether the change generates no nftables event for the agent, netpipe's daemon.
        is_quiet: bool,
    },
    /// Changes both chains and set elements of a table in one batch, and deletes the conntrack
    /// entries and set elements that become stale.
    PatchTable(NftTablePatch, StaleRouterFirewallState),
    /// Adds rules that let NAT's packets pass the policy of iptables' FORWARD chain.
    AddRules(Vec<ForwardAcceptRule>),
    DelRules(Vec<ForwardAcceptRule>),
    /// Changes the host's policy routing for a tenant's exit: the fixed address or interface that
    /// its outbound traffic uses.
    Exit(TenantExitRoutingStep),
}

impl RouterStepNetns {
    pub fn wrap_as_step_in_netns(&self, step: RouterStep) -> Step {
        Step::Router(self.clone(), Box::new(step))
    }
}

impl RouterStep {
    /// Returns the step that undoes this one. Only adding a port or a route has an inverse, for the
    /// rollback of an attachment. A router or the host's NAT is rolled back by applying the earlier
    /// records again.
    pub fn inverse(&self) -> Option<Self> {
        match self {
            Self::AddPort { port, .. } => Some(Self::DelPort(port.clone())),
            Self::Add(item @ NetnsConfigObject::Route(_)) => Some(Self::Del(item.clone())),
            _ => None,
        }
    }

    /// Returns the equivalent shell command, or a shell comment that describes a step without one.
    /// `enter` is the command prefix that runs a program in the container.
    pub fn to_shell_command(&self, netns: &RouterStepNetns, enter: &NsenterPrefix) -> String {
        let text = self.format_command_without_netns(enter);
        let is_comment = text.starts_with('#');
        match netns {
            RouterStepNetns::Router(name) if !is_comment => {
                let enter = command!("ip netns exec", name);
                join_lines(text.lines().map(|line| format!("{enter} {line}")))
            }
            _ => text,
        }
    }

    fn format_command_without_netns(&self, enter: &NsenterPrefix) -> String {
        match self {
            Self::AddPort { port, port_mac, side, name, mac, mtu } => {
                // `$$` is the shell's own PID, which names the host's namespace.
                let netns =
                    if *side == NetnsSide::Host { command!("$$") } else { enter.netns_path() };
                command!("ip link add", port, "address", port_mac, "mtu", mtu, "up type veth")
                    .words(command!("peer name", name, "address", mac, "mtu", mtu))
                    .words(command!("netns", ..netns))
                    .into()
            }
            Self::DelPort(port) => command!("ip link del", port).to_string(),
            Self::AddTunnel(DesiredOverlayLink { name, encap, .. }) => match encap {
                Some(encap) => format!(
                    "# make the {} tunnel {name}, {}",
                    encap.kind,
                    encap.describe_key_or_vni()
                ),
                None => format!("# make the WireGuard link {name}"),
            },
            Self::SetWireguard { removed_peers, new_peers, .. } => {
                format!(
                    "# set {} peers of WireGuard, and remove {}",
                    new_peers.len(),
                    removed_peers.len()
                )
            }
            Self::Add(item) => format_netns_config_command(item, ObjectChange::Add),
            Self::Del(item) => format_netns_config_command(item, ObjectChange::Delete),
            Self::SetMac(link, mac) => command!("ip link set", link, "address", mac).to_string(),
            Self::Announce(link, addresses) => {
                format_announce_commands(NsenterPrefix::NONE, link, addresses)
            }
            Self::DisableChecksumOffload(port) => {
                command!("ethtool -K", port, "tx off").to_string()
            }
            Self::LimitRate(link, limit) => format_rate_limit_commands(link, limit.as_ref()),
            Self::WriteTable { table, .. } => {
                format!("# write the nftables table {} {}", table.family, table.name)
            }
            Self::DelTable(name, _) => command!("nft delete table inet", name).to_string(),
            Self::EditTable { name, edit, .. } => format!(
                "# add {} elements, and delete {}, in the nftables table inet {name}",
                edit.added.len(),
                edit.removed.len()
            ),
            Self::PatchTable(patch, _) => format!("# {patch}"),
            Self::AddRules(rules) => join_lines(rules),
            Self::DelRules(rules) => format_iptables_deletes(rules),
            Self::Exit(step) => step.to_shell_command(),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ObjectChange {
    Add,
    Delete,
}

impl ObjectChange {
    /// Returns the verb for commands that can replace an existing object.
    fn verb(self) -> &'static str {
        match self {
            Self::Add => "replace",
            Self::Delete => "del",
        }
    }

    /// Returns the verb for `ip rule`, which cannot replace.
    fn rule_verb(self) -> &'static str {
        match self {
            Self::Add => "add",
            Self::Delete => "del",
        }
    }
}

fn format_netns_config_command(item: &NetnsConfigObject, change: ObjectChange) -> String {
    let verb = change.verb();
    match item {
        NetnsConfigObject::Setting { key, value, .. } => {
            command!("sysctl -w").quoted(&format!("{key}={value}")).into()
        }
        NetnsConfigObject::Bridge(link) => match change {
            ObjectChange::Add => {
                command!("ip link add", link, "address", ROUTER_PORT_MAC, "type bridge").to_string()
            }
            ObjectChange::Delete => command!("ip link del", link).to_string(),
        },
        NetnsConfigObject::Master(link, bridge) => match change {
            ObjectChange::Add => command!("ip link set", link, "master", bridge).to_string(),
            ObjectChange::Delete => command!("ip link set", link, "nomaster").to_string(),
        },
        NetnsConfigObject::Fdb(link, mac, to) => {
            // The all-zero MAC, for flooding, has one entry per remote host, so a new entry must
            // not replace the others.
            let appends = change == ObjectChange::Add && *mac == NetnsConfigObject::FLOOD_MAC;
            let fdb_verb = if appends { "append" } else { verb };
            command!("bridge fdb", fdb_verb, mac, "dev", link, "dst", to, "self permanent")
                .to_string()
        }
        NetnsConfigObject::Neighbour(link, ip, mac) => {
            command!("ip neigh", verb, ip, "lladdr", mac, "dev", link, "nud permanent").to_string()
        }
        NetnsConfigObject::Mtu(link, mtu) => command!("ip link set", link, "mtu", mtu).to_string(),
        NetnsConfigObject::NoSnooping(link) => {
            command!("ip link set", link, "type bridge mcast_snooping 0").to_string()
        }
        NetnsConfigObject::Up(link) => command!("ip link set", link, "up").to_string(),
        NetnsConfigObject::Address(link, ip) => {
            command!("ip address", verb, ip, "dev", link).to_string()
        }
        NetnsConfigObject::Route(route) => {
            format_route_command(verb, route).literal("proto static").into()
        }
        NetnsConfigObject::MarkedRoute(mark, route) => {
            let rule = command!("rule", change.rule_verb(), "fwmark", mark, "table", mark);
            format_route_command(verb, route)
                .words(command!("table", mark, "proto static # and:"))
                .words(build_ip_command_prefix_for_family(route.to))
                .words(rule)
                .into()
        }
    }
}

fn format_route_command(verb: &str, route: &StaticRoute<IfName>) -> ShellCommand {
    command!(..build_ip_command_prefix_for_family(route.to), "route", verb, ..split_words(route))
}
