//! Changes to tunnels, their inverses, and the commands they equal.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::step::shell_command::ip_family_flag;
use netpipe_spec::{IfName, Mac, TunnelEncapParams, TunnelKind};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewTunnelLink {
    pub name: IfName,
    pub encap: TunnelEncapParams,
    pub dev: Option<IfName>,
    pub mac: Option<Mac>,
    pub mtu: u32,
    pub fragments: bool,
    /// The group that proves whose it is until it is marked.
    pub group: u32,
}

/// What tells one link of a mesh from the others, apart from its peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MeshLinkNameAliasMac {
    pub name: IfName,
    pub alias: String,
    pub mac: Option<Mac>,
}

/// One change. Each is one kernel message unless said.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TunnelStep {
    Add(NewTunnelLink),
    /// Marks it as netpipe's, and takes it out of the group it was made in.
    Mark {
        name: IfName,
        alias: String,
    },
    /// Deletes a link of the host if it has that alias, or has none and is in that group.
    Del {
        name: IfName,
        mark: Option<String>,
        group: u32,
    },
    /// Points a link at another host. VXLAN keeps the earlier one as a further peer, which takes several messages.
    SetRemote {
        name: IfName,
        kind: &'static str,
        remote: IpAddr,
        before: IpAddr,
    },
    /// Points a GRE link at the peer of the link `from`, which is then only fit for deletion: several messages.
    TakeOverPeer {
        name: IfName,
        kind: &'static str,
        from: IfName,
        remote: IpAddr,
    },
    /// Makes a link the first of its mesh, or one of the others.
    Rename {
        wanted: MeshLinkNameAliasMac,
        before: MeshLinkNameAliasMac,
    },
    /// Gives a bridge of netpipe's another MTU: raised, it stays as low as the lowest of its
    /// other ports. Nothing if it is not the one before any more.
    BridgeMtu {
        name: IfName,
        bridge: IfName,
        mtu: u32,
        before: u32,
    },
    /// Adds a route of the host into a tunnel.
    AddRoute {
        name: IfName,
        to: IpNetwork,
    },
    DelRoute {
        name: IfName,
        to: IpNetwork,
    },
    /// Has a VXLAN link send what is for everybody to a further host.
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
    /// The step that takes this one back, or none if there is nothing to take back.
    pub fn inverse(&self) -> Option<Self> {
        Some(match self.clone() {
            // Its mark, if it has one by then, is not known here; the group is left when it is
            // marked, so `Mark` has an inverse of its own that stands for this one then.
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
            Self::Rename { wanted, before } => Self::Rename {
                wanted: before,
                before: wanted,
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
                let keep = Self::AddPeer {
                    name: name.clone(),
                    host: *before,
                };
                format!(
                    "ip link set {name} type vxlan remote {remote}\n{}",
                    keep.to_shell_command()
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
                "ip link set {from} type {kind} local any\nip link set {name} type {kind} remote {remote}"
            ),
            Self::Rename { wanted, before } => {
                let MeshLinkNameAliasMac { name, alias, mac } = wanted;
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
    let mut words = vec![format!("ip link add {name}")];
    words.extend(tunnel.mac.map(|mac| format!("address {mac}")));
    words.push(format!("mtu {} group {group} type {kind}", tunnel.mtu));
    let id = if encap.kind.is_gre() { "key" } else { "id" };
    words.extend(encap.id.map(|number| format!("{id} {number}")));
    // iproute2 knows no `local` of geneve, for the kernel has none.
    let local = encap.local.filter(|_| encap.kind != TunnelKind::Geneve);
    words.extend(local.map(|ip| format!("local {ip}")));
    words.extend(encap.remote.map(|ip| {
        let group = ip.is_multicast() && encap.kind == TunnelKind::Vxlan;
        format!("{} {ip}", if group { "group" } else { "remote" })
    }));
    words.extend(tunnel.dev.as_ref().map(|dev| format!("dev {dev}")));
    words.push(match encap.ttl {
        0 => "ttl inherit".into(),
        ttl => format!("ttl {ttl}"),
    });
    let gre6 = encap.kind.is_gre() && encap.is_over_ipv6();
    let word = if gre6 { "tclass" } else { "tos" };
    match encap.tos {
        0 => {}
        1 => words.push(format!("{word} inherit")),
        tos => words.push(format!("{word} {tos:#x}")),
    }
    if gre6 {
        words.push("encaplimit none".into());
    }
    words.extend(tunnel.fragments.then(|| "nopmtudisc ignore-df".into()));
    words.extend(encap.port.map(|port| format!("dstport {port}")));
    if encap.kind == TunnelKind::Vxlan && !encap.learning {
        words.push("nolearning".into());
    }
    words.join(" ")
}
