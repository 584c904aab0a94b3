//! The steps with which `netpipe tunnel` changes GRE, VXLAN and Geneve links, each with its inverse
//! for a rollback and its shell command for `--dry-run`.
//!
//! Creating a link takes two steps. `Add` creates it in a special interface group, and `Mark` then
//! sets the alias by which netpipe recognises its own links, the *owner mark*. A command killed
//! between the two leaves a link that the group still identifies.
//!
//! A VXLAN link reaches further remote hosts (*peers*) through `AddPeer`. The other kinds need one
//! link per peer, a *mesh*, whose first link has the tunnel's name. `Rename` and `TakeOverPeer`
//! exist for when the first peer of a mesh leaves.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::step::shell_command::ip_family_flag;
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

/// The name, alias and MAC of one link of a tunnel that has one link per peer (a mesh).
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
    /// Returns the step that undoes this one, or `None` for `Del` and `TakeOverPeer`, which cannot
    /// be undone.
    pub fn inverse(&self) -> Option<Self> {
        Some(match self.clone() {
            // Delete the link only if it is still in the interface group that it was created in.
            // After `Mark` it has left that group, and the inverse of `Mark` deletes it instead.
            Self::Add(tunnel) => Self::Del {
                name: tunnel.name,
                mark: None,
                group: tunnel.group,
            },
            Self::Mark { name, alias } => Self::Del {
                name,
                mark: Some(alias),
                group: 0,
            },
            Self::BridgeMtu {
                name,
                bridge,
                mtu,
                before,
            } => Self::BridgeMtu {
                name,
                bridge,
                mtu: before,
                before: mtu,
            },
            Self::SetRemote {
                name,
                kind,
                remote,
                before,
            } => Self::SetRemote {
                name,
                kind,
                remote: before,
                before: remote,
            },
            Self::Rename { desired, before } => Self::Rename {
                desired: before,
                before: desired,
            },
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
            Self::Mark { name, alias } => format!("ip link set {name} group 0 alias '{alias}'"),
            Self::Del { name, .. } => format!("ip link del {name}"),
            Self::SetRemote {
                name,
                kind: "vxlan",
                remote,
                before,
            } => {
                let keep_old_peer = Self::AddPeer {
                    name: name.clone(),
                    host: *before,
                };
                format!(
                    "ip link set {name} type vxlan remote {remote}\n{}",
                    keep_old_peer.to_shell_command()
                )
            }
            Self::SetRemote {
                name, kind, remote, ..
            } => format!("ip link set {name} type {kind} remote {remote}"),
            Self::TakeOverPeer {
                name,
                kind,
                from,
                remote,
            } => format!(
                "ip link set {from} type {kind} local any\nip link set {name} type {kind} \
                 remote {remote}"
            ),
            Self::Rename { desired, before } => {
                let MeshLinkNameAliasMac { name, alias, mac } = desired;
                let mac = mac.map(|mac| format!(" address {mac}")).unwrap_or_default();
                format!(
                    "ip link set {} name {name}{mac} alias '{alias}'",
                    before.name
                )
            }
            Self::BridgeMtu { bridge, mtu, .. } => format!("ip link set {bridge} mtu {mtu}"),
            Self::AddRoute { name, to } => {
                format!("{} proto static", format_route_command("add", name, *to))
            }
            Self::DelRoute { name, to } => format_route_command("del", name, *to),
            Self::AddPeer { name, host } => {
                format!("bridge fdb append 00:00:00:00:00:00 dev {name} dst {host}")
            }
            Self::DelPeer { name, host } => {
                format!("bridge fdb del 00:00:00:00:00:00 dev {name} dst {host}")
            }
        }
    }
}

fn format_route_command(verb: &str, name: &IfName, to: IpNetwork) -> String {
    format!("ip {}route {verb} {to} dev {name}", ip_family_flag(to))
}

fn format_ip_link_add_command(tunnel: &NewTunnelLink) -> String {
    let NewTunnelLink {
        name, encap, group, ..
    } = tunnel;
    let kind = encap.link_kind();

    let mut arguments = vec![format!("ip link add {name}")];
    if let Some(mac) = tunnel.mac {
        arguments.push(format!("address {mac}"));
    }
    arguments.push(format!("mtu {} group {group} type {kind}", tunnel.mtu));

    arguments.extend(format_endpoint_args(tunnel));
    arguments.extend(format_outer_header_args(tunnel));
    if encap.kind == TunnelKind::Vxlan && !encap.learning {
        arguments.push("nolearning".into());
    }
    arguments.join(" ")
}

/// Formats the `ip link add` arguments for the tunnel's key or VNI, endpoints and underlay device.
fn format_endpoint_args(tunnel: &NewTunnelLink) -> Vec<String> {
    let encap = &tunnel.encap;
    let mut arguments = Vec::new();
    if let Some(number) = encap.id {
        let id_keyword = if encap.kind.is_gre() { "key" } else { "id" };
        arguments.push(format!("{id_keyword} {number}"));
    }

    // Geneve has no `local` option in iproute2, because the kernel has none.
    if let Some(ip) = encap.local
        && encap.kind != TunnelKind::Geneve
    {
        arguments.push(format!("local {ip}"));
    }
    if let Some(ip) = encap.remote {
        let is_group = ip.is_multicast() && encap.kind == TunnelKind::Vxlan;
        arguments.push(format!(
            "{} {ip}",
            if is_group { "group" } else { "remote" }
        ));
    }
    if let Some(dev) = &tunnel.dev {
        arguments.push(format!("dev {dev}"));
    }
    arguments
}

/// Formats the `ip link add` arguments that control the outer IP and UDP headers.
fn format_outer_header_args(tunnel: &NewTunnelLink) -> Vec<String> {
    let encap = &tunnel.encap;
    let mut arguments = vec![match encap.ttl {
        0 => "ttl inherit".into(),
        ttl => format!("ttl {ttl}"),
    }];

    let is_gre_over_ipv6 = encap.kind.is_gre() && encap.is_over_ipv6();
    let tos_keyword = if is_gre_over_ipv6 { "tclass" } else { "tos" };
    match encap.tos {
        0 => {}
        1 => arguments.push(format!("{tos_keyword} inherit")),
        tos => arguments.push(format!("{tos_keyword} {tos:#x}")),
    }

    if is_gre_over_ipv6 {
        arguments.push("encaplimit none".into());
    }
    if tunnel.fragments {
        arguments.push("nopmtudisc ignore-df".into());
    }
    if let Some(port) = encap.port {
        arguments.push(format!("dstport {port}"));
    }
    arguments
}
