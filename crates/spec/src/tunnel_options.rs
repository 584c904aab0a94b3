//! The options of a tunnel, shared by `netpipe tunnel add`, topology files and the Compose
//! provider.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::{
    IfName, Mtu, StaticAddress, Trunk, TunnelKey, TunnelKind, TunnelSpec, TunnelTos, TunnelTtl,
    UdpPort, VlanEdits, VlanId, Vni, define_options, parse_ip, parse_subnet_or_host_destination,
};

// The tunnel's endpoints and encapsulation. Docker networks accept these options too.
define_options! {
    #[derive(serde::Serialize)]
    pub struct TunnelEncapOptions {
        /// The address of this host [default: the source address of the route to the other host]
        #[arg(long, value_name = "IP")]
        local: Option<IpAddr> = parse_ip,
        /// The address of the other host; for a mesh, of every other host
        #[arg(long, value_name = "IP", value_delimiter = ',')]
        remote: Vec<IpAddr> = parse_ip,
        /// vxlan: the multicast group of the hosts; needs --dev
        #[arg(long, value_name = "IP")]
        group: Option<IpAddr> = parse_ip,
        /// gre, gretap, ip6gretap: the key, which separates tunnels between the same hosts
        #[arg(long, value_name = "N")]
        key: Option<TunnelKey>,
        /// vxlan, geneve: the network identifier (VNI), the same on all hosts
        #[arg(long, value_name = "N")]
        vni: Option<Vni>,
        /// The interface for the tunnel's packets [default: the interface of the route to the other
        /// host]
        #[arg(long, value_name = "IF")]
        dev: Option<IfName>,
        /// The TTL of the tunnel's packets, 1 to 255, or `inherit` from the inner packet [default: 64]
        #[arg(long, value_name = "TTL")]
        ttl: Option<TunnelTtl>,
        /// The type of service of the tunnel's packets, 0 to 255, or `inherit` [default: 0]
        #[arg(long, value_name = "TOS")]
        tos: Option<TunnelTos>,
        /// vxlan, geneve: the UDP port [default: 4789 for vxlan, 6081 for geneve]
        #[arg(long, value_name = "N")]
        port: Option<UdpPort>,
        /// The tunnel's MTU in bytes [default: fits the path to the other host]
        #[arg(long, value_name = "N")]
        mtu: Option<Mtu>,
    }
}

impl TunnelEncapOptions {
    pub fn into_spec(self, kind: TunnelKind, name: IfName) -> TunnelSpec {
        TunnelSpec {
            kind,
            name,
            local: self.local,
            remote: self.remote.first().copied(),
            peers: self.remote.into_iter().skip(1).collect(),
            hosts: Vec::new(),
            group: self.group,
            key: self.key,
            vni: self.vni,
            dev: self.dev,
            ttl: self.ttl.map(|ttl| ttl.0),
            tos: self.tos.map(|tos| tos.0),
            port: self.port,
            mtu: self.mtu,
            learning: true,
            bridge: None,
            vlan: None,
            vlans: VlanEdits::default(),
            addresses: Vec::new(),
            routes: Vec::new(),
        }
    }
}

// How this host uses the tunnel's link: whether it learns MACs, and whether it is a bridge port or
// has addresses and routes.
define_options! {
    #[derive(serde::Serialize)]
    pub struct TunnelLinkOptions {
        /// vxlan: do not learn MACs from received frames
        #[arg(long)]
        no_learning: bool,
        /// Add the tunnel as a port to this bridge; a missing bridge named br* or ovs* is created
        #[arg(long, value_name = "BRIDGE")]
        bridge: Option<IfName>,
        /// The VLAN of the tunnel's bridge port, untagged in the tunnel
        #[arg(long, value_name = "N")]
        vlan: Option<VlanId>,
        /// The VLANs that the tunnel carries with tags, such as 10,20-29 or 10,20,native=1
        #[arg(long, value_name = "LIST", conflicts_with = "vlan")]
        trunk: Option<Trunk>,
        /// An address of this host on the tunnel; not with --bridge; repeatable
        #[arg(long = "address", value_name = "ADDRESS", value_delimiter = ',')]
        addresses: Vec<StaticAddress>,
        /// gre: a subnet behind the other host; repeatable
        #[arg(long = "route", value_name = "SUBNET", value_delimiter = ',')]
        routes: Vec<IpNetwork> = parse_subnet_or_host_destination,
    }
}

impl TunnelLinkOptions {
    pub fn merge_into_spec(self, spec: TunnelSpec) -> TunnelSpec {
        TunnelSpec {
            learning: !self.no_learning,
            bridge: self.bridge,
            vlan: self.vlan,
            // `vlan` is for an access port, and `vlans` for a trunk.
            vlans: VlanEdits::from_trunk(self.trunk),
            addresses: self.addresses,
            routes: self.routes,
            ..spec
        }
    }
}
