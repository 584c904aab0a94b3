//! The options of a tunnel that `tunnel add` shares with Compose's services and Docker's networks.

use std::net::IpAddr;

use super::options::options;
use super::{IfName, Mtu, Tos, Ttl, TunnelKey, TunnelKind, TunnelSpec, UdpPort, Vni, ip};

options! {
    pub struct TunnelOptions {
        /// The address of this host [default: the source address of the route to the other host]
        #[arg(long, value_name = "IP")]
        local: Option<IpAddr> = ip,
        /// The address of the other host
        #[arg(long, value_name = "IP")]
        remote: Option<IpAddr> = ip,
        /// vxlan: the multicast group of the hosts; needs --dev
        #[arg(long, value_name = "IP")]
        group: Option<IpAddr> = ip,
        /// gre, gretap, ip6gretap: the key, which separates tunnels between the same hosts
        #[arg(long, value_name = "N")]
        key: Option<TunnelKey>,
        /// vxlan, geneve: the network identifier (VNI), the same on all hosts
        #[arg(long, value_name = "N")]
        vni: Option<Vni>,
        /// The interface for the tunnel's packets [default: by the route to the other host]
        #[arg(long, value_name = "IF")]
        dev: Option<IfName>,
        /// The TTL of the tunnel's packets, 1 to 255, or `inherit` from the inner packet
        #[arg(long, value_name = "TTL", default_value = "64")]
        ttl: Ttl,
        /// The type of service of the tunnel's packets, 0 to 255, or `inherit`
        #[arg(long, value_name = "TOS", default_value = "0")]
        tos: Tos,
        /// vxlan, geneve: the UDP port [default: 4789 for vxlan, 6081 for geneve]
        #[arg(long, value_name = "N")]
        port: Option<UdpPort>,
        /// The tunnel's MTU in bytes [default: fits the path to the other host]
        #[arg(long, value_name = "N")]
        mtu: Option<Mtu>,
    }
}

impl TunnelOptions {
    /// A tunnel with these options, and without a bridge or addresses.
    pub fn spec(self, kind: TunnelKind, name: IfName) -> TunnelSpec {
        TunnelSpec {
            kind,
            name,
            local: self.local,
            remote: self.remote,
            group: self.group,
            key: self.key,
            vni: self.vni,
            dev: self.dev,
            ttl: self.ttl.0,
            tos: self.tos.0,
            port: self.port,
            mtu: self.mtu,
            learning: true,
            bridge: None,
            vlan: None,
            addresses: Vec::new(),
            routes: Vec::new(),
        }
    }
}
