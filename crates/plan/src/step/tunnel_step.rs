//! The steps with which `netpipe tunnel` changes GRE, VXLAN and Geneve links.
//!
//! A VXLAN link reaches further peers through `AddPeer`. The other kinds need one link per peer, a
//! *mesh*, whose first link has the tunnel's name. `Rename` and `TakeOverPeer` exist for when the
//! first peer of a mesh leaves.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::step::shell_command::{build_ip_command_prefix_for_family, join_lines};
use netpipe_base::{ShellCommand, command};
use netpipe_spec::{IfName, Mac, TunnelEncapParams, TunnelKind};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewTunnelLink {
    pub name: IfName,
    pub encap: TunnelEncapParams,
    /// The device through which the encapsulated packets must leave, if any.
    pub dev: Option<IfName>,
    pub mac: Option<Mac>,
    pub mtu: u32,
    /// Whether a GRE tunnel fragments large packets (`nopmtudisc ignore-df`).
    pub fragments: bool,
    /// The interface group in which the link is created. netpipe recognises the link by it until
    /// the link's alias is set.
    pub group: u32,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MeshLinkNameAliasMac {
    pub name: IfName,
    pub alias: String,
    pub mac: Option<Mac>,
}

/// One change to a kernel tunnel. Each variant is one kernel message, unless its comment says
/// otherwise.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TunnelStep {
    Add(NewTunnelLink),
    /// Sets the alias by which netpipe recognises the link, and takes the link out of the interface
    /// group that it was created in.
    Mark {
        name: IfName,
        alias: String,
    },
    /// Deletes a host link if its alias is `mark`, or if it has no alias and is in `group`. Group 0
    /// matches no link.
    Del {
        name: IfName,
        mark: Option<String>,
        group: u32,
    },
    /// Changes a link's remote address. VXLAN keeps the old remote as an additional peer, which
    /// takes several messages.
    SetRemote {
        name: IfName,
        kind: &'static str,
        remote: IpAddr,
        before: IpAddr,
    },
    /// Chooses whether a GRE link over IPv4 fragments large packets. Turning that off takes two
    /// messages.
    SetFragments {
        name: IfName,
        kind: &'static str,
        on: bool,
    },
    /// Points a GRE link at the peer of the link `from`, which afterwards can only be deleted.
    /// Takes several messages.
    TakeOverPeer {
        name: IfName,
        kind: &'static str,
        from: IfName,
        remote: IpAddr,
    },
    /// Renames a link of a tunnel that has one link per peer, so that it becomes the tunnel's first
    /// link or one of its additional links.
    Rename {
        desired: MeshLinkNameAliasMac,
        before: MeshLinkNameAliasMac,
    },
    /// Changes the MTU of `bridge`, if netpipe created it, for its port, the tunnel `name`. Raises
    /// it no higher than the lowest MTU of the other ports. Does nothing if the MTU is no longer
    /// `before`.
    BridgeMtu {
        name: IfName,
        bridge: IfName,
        mtu: u32,
        before: u32,
    },
    /// Adds a route on the host to the subnet `to`, through the tunnel.
    AddRoute {
        name: IfName,
        to: IpNetwork,
    },
    DelRoute {
        name: IfName,
        to: IpNetwork,
    },
    /// Makes a VXLAN link flood broadcast and unknown frames to an additional host.
    AddPeer {
        name: IfName,
        host: IpAddr,
    },
    DelPeer {
        name: IfName,
        host: IpAddr,
    },
}

impl TunnelStep {
    pub fn inverse(&self) -> Option<Self> {
        Some(match self.clone() {
            // Delete the link only if it is still in the interface group that it was created in.
            // After `Mark` it has left that group, and the inverse of `Mark` deletes it instead.
            Self::Add(tunnel) => Self::Del { name: tunnel.name, mark: None, group: tunnel.group },
            Self::Mark { name, alias } => Self::Del { name, mark: Some(alias), group: 0 },
            Self::BridgeMtu { name, bridge, mtu, before } => {
                Self::BridgeMtu { name, bridge, mtu: before, before: mtu }
            }
            Self::SetRemote { name, kind, remote, before } => {
                Self::SetRemote { name, kind, remote: before, before: remote }
            }
            Self::SetFragments { name, kind, on } => Self::SetFragments { name, kind, on: !on },
            Self::Rename { desired, before } => Self::Rename { desired: before, before: desired },
            Self::AddRoute { name, to } => Self::DelRoute { name, to },
            Self::DelRoute { name, to } => Self::AddRoute { name, to },
            Self::AddPeer { name, host } => Self::DelPeer { name, host },
            Self::DelPeer { name, host } => Self::AddPeer { name, host },
            Self::Del { .. } | Self::TakeOverPeer { .. } => return None,
        })
    }

    pub fn to_shell_command(&self) -> String {
        match self {
            Self::Add(tunnel) => format_ip_link_add_command(tunnel),
            Self::Mark { name, alias } => {
                command!("ip link set", name, "group 0 alias").quoted(alias).into()
            }
            Self::Del { name, .. } => command!("ip link del", name).to_string(),
            Self::SetRemote { name, kind: "vxlan", remote, before } => {
                let keep_old_peer = Self::AddPeer { name: name.clone(), host: *before };
                join_lines([
                    command!("ip link set", name, "type vxlan remote", remote).to_string(),
                    keep_old_peer.to_shell_command(),
                ])
            }
            Self::SetRemote { name, kind, remote, .. } => {
                command!("ip link set", name, "type", kind, "remote", remote).to_string()
            }
            Self::SetFragments { name, kind, on: true } => {
                command!("ip link set", name, "type", kind, "nopmtudisc ignore-df").to_string()
            }
            Self::SetFragments { name, kind, on: false } => join_lines([
                command!("ip link set", name, "type", kind, "noignore-df"),
                command!("ip link set", name, "type", kind, "pmtudisc"),
            ]),
            Self::TakeOverPeer { name, kind, from, remote } => join_lines([
                command!("ip link set", from, "type", kind, "local any"),
                command!("ip link set", name, "type", kind, "remote", remote),
            ]),
            Self::Rename { desired, before } => {
                let MeshLinkNameAliasMac { name, alias, mac } = desired;
                command!("ip link set", before.name, "name", name)
                    .option("address", *mac)
                    .literal("alias")
                    .quoted(alias)
                    .into()
            }
            Self::BridgeMtu { bridge, mtu, .. } => {
                command!("ip link set", bridge, "mtu", mtu).to_string()
            }
            Self::AddRoute { name, to } => {
                format_route_command("add", name, *to).literal("proto static").into()
            }
            Self::DelRoute { name, to } => format_route_command("del", name, *to).into(),
            Self::AddPeer { name, host } => {
                command!("bridge fdb append 00:00:00:00:00:00 dev", name, "dst", host).to_string()
            }
            Self::DelPeer { name, host } => {
                command!("bridge fdb del 00:00:00:00:00:00 dev", name, "dst", host).to_string()
            }
        }
    }
}

fn format_route_command(verb: &str, name: &IfName, to: IpNetwork) -> ShellCommand {
    command!(..build_ip_command_prefix_for_family(to), "route", verb, to, "dev", name)
}

fn format_ip_link_add_command(tunnel: &NewTunnelLink) -> String {
    let NewTunnelLink { name, encap, group, .. } = tunnel;
    let kind = encap.link_kind();

    let is_not_learning = encap.kind == TunnelKind::Vxlan && !encap.learning;
    command!("ip link add", name)
        .option("address", tunnel.mac)
        .words(command!("mtu", tunnel.mtu, "group", group, "type", kind))
        .words(format_endpoint_args(tunnel))
        .words(format_outer_header_args(tunnel))
        .append_literal_if(is_not_learning, "nolearning")
        .into()
}

fn format_endpoint_args(tunnel: &NewTunnelLink) -> ShellCommand {
    let encap = &tunnel.encap;
    let id_keyword = if encap.kind.is_gre() { "key" } else { "id" };
    // Geneve has no `local` option in iproute2, because the kernel has none.
    let local = encap.local.filter(|_| encap.kind != TunnelKind::Geneve);
    let is_group =
        encap.kind == TunnelKind::Vxlan && encap.remote.is_some_and(|ip| ip.is_multicast());

    ShellCommand::default()
        .option(id_keyword, encap.id)
        .option("local", local)
        .option(if is_group { "group" } else { "remote" }, encap.remote)
        .option("dev", tunnel.dev.as_ref())
}

fn format_outer_header_args(tunnel: &NewTunnelLink) -> ShellCommand {
    let encap = &tunnel.encap;
    let ttl = match encap.ttl {
        0 => "inherit".to_owned(),
        ttl => ttl.to_string(),
    };
    let tos = match encap.tos {
        0 => None,
        1 => Some("inherit".to_owned()),
        tos => Some(format!("{tos:#x}")),
    };
    let is_gre_over_ipv6 = encap.kind.is_gre() && encap.is_over_ipv6();

    command!("ttl", ttl)
        .option(if is_gre_over_ipv6 { "tclass" } else { "tos" }, tos)
        .append_literal_if(is_gre_over_ipv6, "encaplimit none")
        .append_literal_if(tunnel.fragments, "nopmtudisc ignore-df")
        .option("dstport", encap.port)
}
