//! Formats each planned step as the shell command that would have the same effect, for `--dry-run`
//! and the log.
//!
//! netpipe talks to the kernel directly and does not run these commands. They exist so that an
//! administrator can read a plan in familiar terms. A step inside a container (the *target*) gets a
//! prefix, passed around as `enter`, as in `nsenter --net=/run/netns/blue ip link set eth1 up`. A
//! step that has no such command, like waiting for a port to forward, is shown as a `#` comment.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::placeholder_address::PLACEHOLDER_LIFETIME_SECS;
use crate::step::{HostToTargetVeth, created_link};
use crate::{NetnsSide, RouteWithIfName, Step};
use netpipe_spec::{BridgeOrPortFlag, IfName, Mac};

/// The route protocol that iproute2 uses by default (linux/rtnetlink.h).
const RTPROT_BOOT: u8 = 3;
/// The route protocol that netpipe uses.
const RTPROT_STATIC: u8 = 4;

impl Step {
    /// Returns the equivalent iproute2, sysctl, iptables or arping commands. `enter` is the command
    /// prefix that runs a program in the target, such as `nsenter --net=/run/netns/blue`.
    pub fn to_shell_command(&self, enter: &str) -> String {
        let mut commands = vec![self.format_own_command(enter)];
        commands.extend(created_link::format_setup_commands(self));
        commands.join("\n")
    }

    /// Like [`Self::to_shell_command`], with the commands that depend on the other steps of `plan`.
    pub fn to_shell_command_in_plan(&self, plan: &[Self], enter: &str) -> String {
        let mut commands = vec![self.to_shell_command(enter)];
        commands.extend(created_link::format_closing_commands(self, plan));
        commands.join("\n")
    }

    fn format_own_command(&self, enter: &str) -> String {
        match self {
            Self::AddBridge {
                name,
                mac,
                mtu,
                stp,
                ..
            } => format_add_bridge(name, *mac, *mtu, *stp),
            Self::DelUnusedBridge { name, .. } => format!("ip link del {name}"),
            Self::DelLink { side, name, .. } => {
                format!("{}ip link del {name}", nsenter_prefix(*side, enter))
            }
            Self::DelLinks { names } => {
                join_lines(names.iter().map(|name| format!("ip link del {name}")))
            }
            Self::AddVeth(pair) => format_add_veth(pair, enter),
            Self::AddLink(link) => link.to_shell_command(enter),
            Self::SetAlias {
                side, name, alias, ..
            } => format!(
                "{}ip link set {name} alias '{alias}'",
                nsenter_prefix(*side, enter)
            ),
            Self::SetUp { side, name } => {
                format!("{}ip link set {name} up", nsenter_prefix(*side, enter))
            }
            Self::SetMaster { name, master, .. } => match master {
                Some(master) => format!("ip link set {name} master {master}"),
                None => format!("ip link set {name} nomaster"),
            },
            Self::SetMtu {
                side, name, mtu, ..
            } => format!(
                "{}ip link set {name} mtu {mtu}",
                nsenter_prefix(*side, enter)
            ),
            Self::SetSnooping { name, on } => format_set_mcast_snooping(name, *on),
            Self::SetStp { name, on } => {
                format!("ip link set {name} type bridge stp_state {}", u8::from(*on))
            }
            Self::SetFlag { name, flag, on } => format_bridge_port_flag_command(name, *flag, *on),
            Self::SetMac { name, mac, .. } => format!("{enter} ip link set {name} address {mac}"),
            Self::Rename { name, before } => format!(
                "{enter} ip link set {before} name {name} && \
                 {enter} ip link property add dev {name} altname {before}"
            ),
            Self::SetSysctl { side, setting, .. } => {
                format!("{}sysctl -w '{setting}'", nsenter_prefix(*side, enter))
            }
            Self::AddAddress { side, dev, ip } => {
                let prefix = nsenter_prefix(*side, enter);
                let flags = ip_address_add_flags(*ip);
                format!("{prefix}ip address add {ip} {flags} dev {dev}")
            }
            Self::DelAddress { side, dev, ip } => {
                format!(
                    "{}ip address del {ip} dev {dev}",
                    nsenter_prefix(*side, enter)
                )
            }
            Self::AddStandIn { dev, ip } => {
                format_add_short_lived_address(enter, dev, (*ip).into())
            }
            Self::DelStandIn { dev, ip } => {
                Self::new_delete_address(NetnsSide::Target, dev, (*ip).into())
                    .to_shell_command(enter)
            }
            Self::AddRoute(route) => format!("{enter} {}", format_route_command("add", route)),
            Self::DelRoute(route) => format!("{enter} {}", format_route_command("del", route)),
            Self::AddRules(rules) => join_lines(rules),
            Self::DelRules(rules) => format_iptables_deletes(rules),
            Self::SecurePort { port, .. } => format_port_filter_shell_comment("write", &port.name),
            Self::UnsecurePort(port) => format_port_filter_shell_comment("delete", &port.name),
            Self::DelUnusedPortTable(port) => {
                format_port_filter_shell_comment("delete any leftover of", port)
            }
            Self::AwaitForwarding { port } => {
                format!("# wait for state forwarding: bridge link show dev {port}")
            }
            Self::AddNetns { name } => format!("ip netns add {name}"),
            Self::DelNetns { name } => format!("ip netns del {name}"),
            Self::Router(netns, step) => step.to_shell_command(netns, enter),
            Self::Lan(step) => step.to_shell_command(),
            Self::Announce { dev, addresses, .. } => {
                format_announce_commands(&format!("{enter} "), dev, addresses)
            }
            Self::Ovs(step) => step.to_shell_command(enter),
            Self::Vlan(step) => step.to_shell_command(),
            Self::Nic(step) => step.to_shell_command(enter),
            Self::Tunnel(step) => step.to_shell_command(),
            Self::Veth(step) => step.to_shell_command(enter),
            Self::Phys(step) => step.to_shell_command(enter),
            Self::Ipoib(step) => step.to_shell_command(enter),
            Self::Shape(step) => step.to_shell_command(enter),
            Self::Dhcp(step) => step.to_shell_command(enter),
            Self::Policy(step) => step.to_shell_command(enter),
        }
    }
}

/// Joins commands, or values that display as commands, with newlines.
pub(crate) fn join_lines(commands: impl IntoIterator<Item = impl ToString>) -> String {
    let lines: Vec<_> = commands
        .into_iter()
        .map(|command| command.to_string())
        .collect();
    lines.join("\n")
}

/// Returns the prefix for a command that runs on `side`: `enter` for the target, and nothing for
/// the host.
pub(super) fn nsenter_prefix(side: NetnsSide, enter: &str) -> String {
    match side {
        NetnsSide::Host => String::new(),
        NetnsSide::Target => format!("{enter} "),
    }
}

/// Extracts the namespace path from an `nsenter` prefix, for the `netns` argument of `ip link`.
pub(super) fn netns_path_from_nsenter(enter: &str) -> &str {
    enter.rsplit('=').next().unwrap_or_default()
}

/// Returns the `ip` option that selects the address family of `destination`.
pub(super) fn ip_family_flag(destination: IpNetwork) -> &'static str {
    if destination.is_ipv6() { "-6 " } else { "" }
}

/// Returns the `ip address add` flags for an address that must be usable immediately.
pub(super) fn ip_address_add_flags(ip: IpNetwork) -> &'static str {
    if ip.is_ipv6() { "nodad" } else { "brd +" }
}

pub(super) fn format_announce_commands(prefix: &str, dev: &IfName, addresses: &[IpAddr]) -> String {
    join_lines(addresses.iter().map(|ip| match ip {
        IpAddr::V4(v4) => format!("{prefix}arping -q -c 3 -U -I {dev} {v4}"),
        IpAddr::V6(v6) => format!("{prefix}ndsend {v6} {dev}"),
    }))
}

/// Returns the commands that delete firewall rules. Each rule displays as the command that adds it.
pub(super) fn format_iptables_deletes(rules: &[impl ToString]) -> String {
    let add_commands = rules.iter().map(ToString::to_string);
    join_lines(add_commands.map(|rule| rule.replacen(" -A ", " -D ", 1)))
}

fn format_bridge_port_flag_command(name: &IfName, flag: BridgeOrPortFlag, on: bool) -> String {
    let port_type = if flag.is_port_flag() {
        " type bridge_slave"
    } else {
        ""
    };
    let state = if on { "on" } else { "off" };
    format!("ip link set {name}{port_type} {flag} {state}")
}

fn format_port_filter_shell_comment(verb: &str, port: &IfName) -> String {
    let name = netpipe_sys::firewall::PortIngressTable(port).table_name();
    format!("# {verb} the nftables table netdev {name}")
}

fn format_add_veth(pair: &HostToTargetVeth, enter: &str) -> String {
    let HostToTargetVeth {
        host_ifname,
        host_mac,
        bridge,
        master: _,
        up,
        host_mtu,
        mtu,
        ifname,
        mac,
    } = pair;

    let netns = netns_path_from_nsenter(enter);
    let master = bridge
        .as_ref()
        .map(|bridge| format!(" master {bridge}"))
        .unwrap_or_default();
    let up = if *up { "up" } else { "down" };
    format!(
        "ip link add {host_ifname} address {host_mac} mtu {host_mtu} numtxqueues 1 numrxqueues 1\
         {master} {up} type veth peer name {ifname} address {mac} mtu {mtu} \
         numtxqueues 1 numrxqueues 1 netns {netns}"
    )
}

fn format_add_bridge(name: &IfName, mac: Mac, mtu: Option<u32>, stp: bool) -> String {
    let mtu = mtu.map(|mtu| format!(" mtu {mtu}")).unwrap_or_default();
    let stp = if stp { " stp_state 1" } else { "" };
    format!("ip link add {name} address {mac}{mtu} type bridge{stp} mcast_snooping 0")
}

fn format_set_mcast_snooping(bridge: &IfName, on: bool) -> String {
    format!(
        "ip link set {bridge} type bridge mcast_snooping {}",
        u8::from(on)
    )
}

fn format_add_short_lived_address(enter: &str, dev: &IfName, ip: IpNetwork) -> String {
    let nodad = if ip.is_ipv6() { " nodad" } else { "" };
    let lifetimes =
        format!("valid_lft {PLACEHOLDER_LIFETIME_SECS} preferred_lft {PLACEHOLDER_LIFETIME_SECS}");
    format!("{enter} ip address replace {ip} dev {dev} {lifetimes} noprefixroute{nodad}")
}

fn format_route_command(verb: &str, RouteWithIfName { dev, route }: &RouteWithIfName) -> String {
    let family = ip_family_flag(route.destination);
    let source = route.source.map(|ip| format!(" src {ip}"));
    let onlink = if route.onlink { " onlink" } else { "" };
    let tos = match route.tos {
        0 => String::new(),
        tos => format!(" tos {tos:#x}"),
    };
    let protocol = match route.protocol {
        RTPROT_BOOT => String::new(),
        RTPROT_STATIC => " proto static".to_owned(),
        other => format!(" proto {other}"),
    };

    format!(
        "ip {family}route {verb} {route} dev {dev}{tos}{}{onlink}{protocol}{}",
        source.unwrap_or_default(),
        route.format_mtu_and_advmss()
    )
}
