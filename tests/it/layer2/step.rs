//! The actions on a host, and their command lines.

use std::collections::BTreeSet;

pub const HOST_COUNT: usize = 3;

pub const CONTAINERS_PER_HOST: usize = 3;

pub const TENANT_VLANS: [u16; 3] = [10, 20, 30];

/// The VLAN of ports that were given none.
pub const DEFAULT_VLAN: u16 = 1;

#[derive(Debug, Clone)]
pub struct HostStep {
    pub host: usize,
    pub action: HostAction,
}

#[derive(Debug, Clone)]
pub enum HostAction {
    BridgeAdd {
        filtering: bool,
        nic: bool,
    },
    BridgeDel,
    NicAdd,
    NicDel,
    VlanAdd(PortName, BTreeSet<u16>),
    VlanDel(PortName, u16),
    /// Makes this the NIC's untagged VLAN.
    Native(u16),
    /// With the remote hosts.
    TunnelAdd(TunnelParams, Vec<usize>),
    TunnelDel(usize),
    PeerAdd(TunnelParams, usize),
    PeerDel(TunnelParams, usize),
    Attach(usize, Tagging),
    Detach(usize),
    Reboot,
    /// Two numbers choose the damage and the port. A repair follows.
    Damage(usize, usize),
    /// An empty host takes this one's place, and applies its export.
    Rebuild,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PortName {
    Container(usize),
    Nic,
    Tunnel(usize),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Tagging {
    Plain,
    Access(u16),
    Trunk(BTreeSet<u16>),
}

/// What all ends of a tunnel have in common.
#[derive(Debug, Clone)]
pub struct TunnelParams {
    /// Its key or VNI, and the end of its name.
    pub id: usize,
    pub kind: &'static str,
    pub over_ipv6: bool,
    pub tagging: Tagging,
    pub mtu: Option<u32>,
}

pub fn bridge_name(ovs: bool) -> &'static str {
    if ovs { "ovs0" } else { "br0" }
}

/// All tenants have one subnet.
pub fn container_address(host: usize, container: usize) -> String {
    format!("10.0.0.{}{container}", host + 1)
}

impl HostStep {
    /// The arguments of netpipe, if the step is one command.
    pub fn command_line(&self, ovs: bool) -> Option<String> {
        use HostAction::*;
        let bridge = bridge_name(ovs);
        Some(match &self.action {
            BridgeAdd { filtering, nic } => {
                let filtering = if *filtering { " --vlan-filtering" } else { "" };
                let nic = if *nic { " --port nic0" } else { "" };
                format!("bridge add {bridge}{filtering}{nic}")
            }
            BridgeDel => format!("bridge del {bridge}"),
            NicAdd => format!("bridge port add {bridge} nic0"),
            NicDel => format!("bridge port del {bridge} nic0"),
            VlanAdd(port, vlans) => format!("vlan add {bridge} {port} {}", commas(vlans)),
            VlanDel(port, vlan) => format!("vlan del {bridge} {port} {vlan}"),
            Native(vlan) => format!("vlan add {bridge} nic0 {vlan} --pvid --untagged"),
            TunnelAdd(design, remotes) => design.line(bridge, remotes),
            TunnelDel(id) => format!("tunnel del t{id}"),
            PeerAdd(it, peer) => format!("tunnel peer add t{} {}", it.id, it.remote(*peer)),
            PeerDel(it, peer) => format!("tunnel peer del t{} {}", it.id, it.remote(*peer)),
            Attach(nth, tagging) => {
                let (address, option) = (container_address(self.host, *nth), tagging.option());
                format!("attach netns:c{nth} {bridge} {address}/24{option}")
            }
            Detach(nth) => format!("detach netns:c{nth}"),
            Reboot | Damage(..) | Rebuild => return None,
        })
    }
}

impl TunnelParams {
    fn line(&self, bridge: &str, remotes: &[usize]) -> String {
        let Self { id, kind, .. } = self;
        let key = if *kind == "gretap" { "key" } else { "vni" };
        let mut line = format!("tunnel add {kind} t{id} --{key} {id} --bridge {bridge}");
        for host in remotes {
            line += &format!(" --remote {}", self.remote(*host));
        }
        line.extend(self.mtu.map(|mtu| format!(" --mtu {mtu}")));
        line + &self.tagging.option()
    }

    fn remote(&self, host: usize) -> String {
        if self.over_ipv6 {
            format!("fd00:{}::2", host + 1)
        } else {
            format!("192.0.{}.2", host + 1)
        }
    }
}

impl Tagging {
    fn option(&self) -> String {
        match self {
            Self::Plain => String::new(),
            Self::Access(vlan) => format!(" --vlan {vlan}"),
            Self::Trunk(vlans) => format!(" --trunk {}", commas(vlans)),
        }
    }
}

impl std::fmt::Display for PortName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Container(nth) => write!(f, "c{nth}"),
            Self::Nic => write!(f, "nic0"),
            Self::Tunnel(id) => write!(f, "t{id}"),
        }
    }
}

fn commas(vlans: &BTreeSet<u16>) -> String {
    Vec::from_iter(vlans.iter().map(u16::to_string)).join(",")
}
