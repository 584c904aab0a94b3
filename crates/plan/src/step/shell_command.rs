//! Formats each step as the shell command that would have the same effect, for `--dry-run` and the
//! log. netpipe does not run these commands. A step without one is shown as a `#` comment.
//!
//! `enter` is the prefix that runs a program in the target, such as
//! `nsenter --net=/run/netns/blue`.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::placeholder_address::PLACEHOLDER_LIFETIME_SECS;
use crate::step::{HostToTargetVeth, created_link};
use crate::{InterfaceRoute, NetnsSide, Step};
use netpipe_base::{NsenterPrefix, ShellCommand, command, split_words};
use netpipe_spec::{BridgeOrPortFlag, IfName, Mac};

/// The route protocol that iproute2 uses by default (linux/rtnetlink.h).
const RTPROT_BOOT: u8 = 3;
/// The route protocol that netpipe uses.
const RTPROT_STATIC: u8 = 4;

impl Step {
    pub fn to_shell_command(&self, enter: &NsenterPrefix) -> String {
        let mut commands = vec![self.format_main_command_of_step(enter)];
        commands.extend(created_link::format_new_link_setup_commands(self));
        commands.join("\n")
    }

    /// Like [`Self::to_shell_command`], with the commands that depend on the other steps of `plan`.
    pub fn to_shell_command_in_plan(&self, plan: &[Self], enter: &NsenterPrefix) -> String {
        let mut commands = vec![self.to_shell_command(enter)];
        commands.extend(created_link::format_sysctls_for_addressless_link(self, plan));
        commands.join("\n")
    }

    fn format_main_command_of_step(&self, enter: &NsenterPrefix) -> String {
        match self {
            Self::AddBridge { name, mac, mtu, stp, .. } => {
                format_add_bridge(name, *mac, *mtu, *stp)
            }
            Self::DelUnusedBridge { name, .. } => command!("ip link del", name).to_string(),
            Self::DelLink { side, name, .. } => {
                format_command_on_host_or_target(*side, enter, &command!("ip link del", name))
            }
            Self::DelLinks { names } => {
                join_lines(names.iter().map(|name| command!("ip link del", name)))
            }
            Self::AddVeth(pair) => format_add_veth(pair, enter),
            Self::AddLink(link) => link.to_shell_command(enter),
            Self::SetAlias { side, name, alias, .. } => format_command_on_host_or_target(
                *side,
                enter,
                &command!("ip link set", name, "alias").quoted(alias),
            ),
            Self::AdoptBridge { name, mark } => {
                command!("ip link set", name, "alias").quoted(mark).to_string()
            }
            Self::SetUp { side, name } => {
                format_command_on_host_or_target(*side, enter, &command!("ip link set", name, "up"))
            }
            Self::SetMaster { name, master, .. } => match master {
                Some(master) => command!("ip link set", name, "master", master).to_string(),
                None => command!("ip link set", name, "nomaster").to_string(),
            },
            Self::SetMtu { side, name, mtu, .. } => format_command_on_host_or_target(
                *side,
                enter,
                &command!("ip link set", name, "mtu", mtu),
            ),
            Self::SetSnooping { name, on } => format_set_mcast_snooping(name, *on),
            Self::SetStp { name, on } => {
                command!("ip link set", name, "type bridge stp_state", u8::from(*on)).to_string()
            }
            Self::SetFlag { name, flag, on } => format_bridge_port_flag_command(name, *flag, *on),
            Self::SetMac { name, mac, .. } => format_command_in_target_netns(
                enter,
                &command!("ip link set", name, "address", mac),
            ),
            Self::Rename { name, before } => [
                format_command_in_target_netns(
                    enter,
                    &command!("ip link set", before, "name", name),
                ),
                format_command_in_target_netns(
                    enter,
                    &command!("ip link property add dev", name, "altname", before),
                ),
            ]
            .join(" && "),
            Self::SetSysctl { side, setting, .. } => format_command_on_host_or_target(
                *side,
                enter,
                &command!("sysctl -w").quoted(setting),
            ),
            Self::AddAddress { side, dev, ip } => {
                let flags = ip_address_add_flags(*ip);
                format_command_on_host_or_target(
                    *side,
                    enter,
                    &command!("ip address add", ip, ..flags, "dev", dev),
                )
            }
            Self::DelAddress { side, dev, ip } => format_command_on_host_or_target(
                *side,
                enter,
                &command!("ip address del", ip, "dev", dev),
            ),
            Self::AddStandIn { dev, ip } => {
                format_add_short_lived_address(enter, dev, (*ip).into())
            }
            Self::DelStandIn { dev, ip } => {
                Self::build_delete_address_step(NetnsSide::Target, dev, (*ip).into())
                    .to_shell_command(enter)
            }
            Self::AddRoute(route) => {
                format_command_in_target_netns(enter, &format_route_command("add", route))
            }
            Self::DelRoute(route) => {
                format_command_in_target_netns(enter, &format_route_command("del", route))
            }
            Self::AddRules(rules) => join_lines(rules),
            Self::DelRules(rules) => format_iptables_deletes(rules),
            Self::SecurePort { port, .. } => format_port_filter_shell_comment("write", &port.name),
            Self::UnsecurePort(port) => format_port_filter_shell_comment("delete", &port.name),
            Self::DelUnusedPortTable(port) => {
                format_port_filter_shell_comment("delete any leftover of", port)
            }
            Self::AwaitForwarding { port, ovs_db: Some(_) } => {
                format!("# wait for state forwarding: {}", command!("ovs-vsctl list Port", port))
            }
            Self::AwaitForwarding { port, .. } => {
                command!("# wait for state forwarding: bridge link show dev", port).to_string()
            }
            Self::AddNetns { name } => command!("ip netns add", name).to_string(),
            Self::DelNetns { name } => command!("ip netns del", name).to_string(),
            Self::Router(netns, step) => step.to_shell_command(netns, enter),
            Self::Lan(step) => step.to_shell_command(),
            Self::Announce { dev, addresses, .. } => {
                format_announce_commands(enter, dev, addresses)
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

pub(crate) fn join_lines(commands: impl IntoIterator<Item = impl ToString>) -> String {
    let lines: Vec<_> = commands.into_iter().map(|command| command.to_string()).collect();
    lines.join("\n")
}

pub(crate) fn format_command_in_target_netns(
    enter: &NsenterPrefix,
    command: &ShellCommand,
) -> String {
    enter.prepend_to(command).into()
}

pub(super) fn format_command_on_host_or_target(
    side: NetnsSide,
    enter: &NsenterPrefix,
    command: &ShellCommand,
) -> String {
    match side {
        NetnsSide::Host => command.to_string(),
        NetnsSide::Target => format_command_in_target_netns(enter, command),
    }
}

pub(super) fn build_ip_command_prefix_for_family(destination: IpNetwork) -> ShellCommand {
    command!("ip").append_literal_if(destination.is_ipv6(), "-6")
}

/// Returns the `ip address add` flags for an address that must be usable immediately.
pub(super) fn ip_address_add_flags(ip: IpNetwork) -> ShellCommand {
    if ip.is_ipv6() { command!("nodad") } else { command!("brd +") }
}

pub(super) fn format_announce_commands(
    enter: &NsenterPrefix,
    dev: &IfName,
    addresses: &[IpAddr],
) -> String {
    join_lines(addresses.iter().map(|ip| match ip {
        IpAddr::V4(v4) => {
            format_command_in_target_netns(enter, &command!("arping -q -c 3 -U -I", dev, v4))
        }
        IpAddr::V6(v6) => format_command_in_target_netns(enter, &command!("ndsend", v6, dev)),
    }))
}

/// Returns the commands that delete firewall rules. Each rule displays as the command that adds it.
pub(super) fn format_iptables_deletes(rules: &[impl ToString]) -> String {
    let add_commands = rules.iter().map(ToString::to_string);
    join_lines(add_commands.map(|rule| rule.replacen(" -A ", " -D ", 1)))
}

fn format_bridge_port_flag_command(name: &IfName, flag: BridgeOrPortFlag, on: bool) -> String {
    let state = if on { "on" } else { "off" };
    command!("ip link set", name)
        .append_literal_if(flag.is_port_flag(), "type bridge_slave")
        .word(&flag)
        .literal(state)
        .into()
}

fn format_port_filter_shell_comment(verb: &str, port: &IfName) -> String {
    let name = netpipe_sys::firewall::PortIngressTable(port).table_name();
    format!("# {verb} the nftables table netdev {name}")
}

fn format_add_veth(pair: &HostToTargetVeth, enter: &NsenterPrefix) -> String {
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

    let queues = "numtxqueues 1 numrxqueues 1";
    command!("ip link add", host_ifname, "address", host_mac, "mtu", host_mtu)
        .literal(queues)
        .option("master", bridge.as_ref())
        .literal(if *up { "up" } else { "down" })
        .words(command!("type veth peer name", ifname, "address", mac, "mtu", mtu))
        .literal(queues)
        .words(command!("netns", ..enter.netns_path()))
        .into()
}

fn format_add_bridge(name: &IfName, mac: Mac, mtu: Option<u32>, stp: bool) -> String {
    command!("ip link add", name, "address", mac)
        .option("mtu", mtu)
        .literal("type bridge")
        .append_literal_if(stp, "stp_state 1")
        .literal("mcast_snooping 0")
        .into()
}

fn format_set_mcast_snooping(bridge: &IfName, on: bool) -> String {
    command!("ip link set", bridge, "type bridge mcast_snooping", u8::from(on)).to_string()
}

fn format_add_short_lived_address(enter: &NsenterPrefix, dev: &IfName, ip: IpNetwork) -> String {
    let command = command!(
        "ip address replace",
        ip,
        "dev",
        dev,
        "valid_lft",
        PLACEHOLDER_LIFETIME_SECS,
        "preferred_lft",
        PLACEHOLDER_LIFETIME_SECS,
        "noprefixroute"
    );
    format_command_in_target_netns(enter, &command.append_literal_if(ip.is_ipv6(), "nodad"))
}

fn format_route_command(
    verb: &str,
    InterfaceRoute { dev, route }: &InterfaceRoute,
) -> ShellCommand {
    let tos = (route.tos != 0).then(|| format!("{:#x}", route.tos));
    let protocol = match route.protocol {
        RTPROT_BOOT => None,
        RTPROT_STATIC => Some("static".to_owned()),
        other => Some(other.to_string()),
    };

    let ip = build_ip_command_prefix_for_family(route.destination);
    command!(..ip, "route", verb, ..split_words(route), "dev", dev)
        .option("tos", tos)
        .option("src", route.source)
        .append_literal_if(route.onlink, "onlink")
        .option("proto", protocol)
        .words(split_words(&route.format_mtu_and_advmss()))
}
