//! One request for a tunnel, and whether its parts agree.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::ip::is_ipv6_link_local;
use crate::{
    IPV6_MIN_MTU, IfName, Mtu, StaticAddress, Trunk, TunnelEncapParams, TunnelKey, TunnelKind,
    UdpPort, VlanEdits, VlanId, Vni,
};
use netpipe_base::{Error, Result};

/// Everything `netpipe tunnel add` was asked for, each part well-formed by itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TunnelSpec {
    pub kind: TunnelKind,
    pub name: IfName,
    /// This host's end; the address that the route to the other one prefers if none.
    pub local: Option<IpAddr>,
    /// The other host's end.
    pub remote: Option<IpAddr>,
    /// The ends of further hosts.
    pub peers: Vec<IpAddr>,
    /// The multicast group that frames to everybody go to.
    pub group: Option<IpAddr>,
    /// GRE's key.
    pub key: Option<TunnelKey>,
    /// VXLAN's or Geneve's network.
    pub vni: Option<Vni>,
    /// The device that packets leave by.
    pub dev: Option<IfName>,
    /// The outer packets' TTL; 0 for that of the inner one.
    pub ttl: u8,
    /// The outer packets' type of service; 1 for that of the inner one.
    pub tos: u8,
    pub port: Option<UdpPort>,
    /// The MTU; what the underlay leaves if none.
    pub mtu: Option<Mtu>,
    /// Whether it learns which host has a MAC.
    pub learning: bool,
    /// The bridge that it becomes a port of.
    pub bridge: Option<IfName>,
    /// The VLAN of that bridge that its port is in.
    pub vlan: Option<VlanId>,
    /// The VLANs that it carries otherwise.
    pub vlans: VlanEdits,
    /// The host's own addresses on it.
    pub addresses: Vec<StaticAddress>,
    /// Subnets behind the other end.
    pub routes: Vec<IpNetwork>,
}

fn usage_error(what: impl Into<String>, hint: impl Into<String>) -> Error {
    Error::usage(what).with_hint(hint)
}

impl TunnelSpec {
    /// The same if its parts agree.
    ///
    /// # Errors
    /// A usage error that says which do not.
    pub fn validated(self) -> Result<Self> {
        self.check_endpoints()?;
        self.check_families()?;
        self.check_key_and_vni()?;
        self.check_bridge()?;
        self.check_addresses()?;
        Ok(self)
    }

    /// The parameters for the kernel, with the host's own address.
    pub fn encap(&self, local: Option<IpAddr>) -> TunnelEncapParams {
        let usual = self.kind.default_udp_port();
        TunnelEncapParams {
            kind: self.kind,
            local,
            remote: self.remote.or(self.group),
            id: self.key.map(|key| key.0).or(self.vni.map(|vni| vni.0)),
            ttl: self.ttl,
            tos: self.tos,
            port: self.port.map(|port| port.0).or(usual),
            learning: self.learning && self.kind == TunnelKind::Vxlan,
        }
    }

    pub fn remotes(&self) -> impl Iterator<Item = IpAddr> {
        self.remote.iter().chain(&self.peers).copied()
    }

    /// The tunnel of a network in `vlan`: a trunk that has this VLAN, or else an access port.
    pub fn with_network_vlan(self, vlan: Option<VlanId>, trunk: Option<Trunk>) -> Result<Self> {
        let vlans = VlanEdits::from_trunk(trunk);
        if let Some(id) = vlan.filter(|id| !vlans.is_empty() && !vlans.added.contains(*id)) {
            let why = format!("the tunnel's trunk lacks the network's VLAN {id}");
            return Err(usage_error(why, "add that VLAN to the option `trunk`"));
        }
        let vlan = vlan.filter(|_| vlans.is_empty());
        Ok(Self {
            vlan,
            vlans,
            ..self
        })
    }

    fn check_endpoints(&self) -> Result<()> {
        let Self { kind, dev, .. } = self;
        if let Some(local) = self.local {
            check_tunnel_endpoint("--local", local, "specify an address of this host")?;
        }
        for remote in self.remotes() {
            check_tunnel_endpoint(
                "--remote",
                remote,
                "specify the other host's address; pass a multicast group of VXLAN to --group",
            )?;
        }
        self.check_group_or_remote()?;
        if self.remotes().any(|remote| Some(remote) == self.local) {
            return Err(usage_error(
                "--remote is the same address as --local",
                "specify the other host's address as --remote",
            ));
        }
        if *kind == TunnelKind::Geneve && dev.is_some() {
            return Err(usage_error(
                "a geneve tunnel takes no --dev",
                "the kernel's route to the remote decides; see `ip route get`",
            ));
        }
        Ok(())
    }

    /// The group, and that something tells where the tunnel leads.
    fn check_group_or_remote(&self) -> Result<()> {
        let Self { kind, dev, .. } = self;
        match self.group {
            Some(_) if *kind != TunnelKind::Vxlan => Err(usage_error(
                format!("a {kind} tunnel has no multicast group"),
                "pass --remote; only vxlan accepts --group",
            )),
            Some(_) if self.remote.is_some() => Err(usage_error(
                "--group and --remote exclude each other",
                "with --group, single hosts are added with `netpipe tunnel peer add`",
            )),
            Some(group) if !group.is_multicast() => Err(usage_error(
                format!("`{group}` is not a multicast group"),
                "write one such as 239.1.1.1 or ff05::100; a host goes to --remote",
            )),
            Some(_) if dev.is_none() => Err(usage_error(
                "--group needs --dev",
                "specify the link that reaches the group: --dev eth0",
            )),
            None if self.remote.is_none() && *kind != TunnelKind::Vxlan => Err(usage_error(
                format!("a {kind} tunnel needs --remote"),
                "specify the other host's address",
            )),
            None if self.remote.is_none() && self.local.is_none() => Err(usage_error(
                "the tunnel has no other end",
                "pass --remote or --group, or --local and then `netpipe tunnel peer add`",
            )),
            _ => Ok(()),
        }
    }

    fn check_families(&self) -> Result<()> {
        let ends = Vec::from_iter(self.remotes().chain(self.local).chain(self.group));
        let mut families = ends.iter().map(IpAddr::is_ipv6);
        let ipv6 = families.next().unwrap_or_default();
        if families.any(|family| family != ipv6) {
            return Err(usage_error(
                "the tunnel's ends are of different address families",
                "specify both as IPv4 or both as IPv6 addresses",
            ));
        }
        if self.kind == TunnelKind::Ip6gretap && !ipv6 {
            return Err(usage_error(
                "an ip6gretap tunnel goes over IPv6, and its ends are IPv4 addresses",
                "write gretap, or specify IPv6 addresses",
            ));
        }
        if ends.iter().any(|ip| is_ipv6_link_local(*ip)) && self.dev.is_none() {
            return Err(usage_error(
                "a link-local end needs --dev",
                "specify the link that it is on: --dev eth0",
            ));
        }
        Ok(())
    }

    fn check_key_and_vni(&self) -> Result<()> {
        let kind = self.kind;
        if kind.is_gre() {
            if self.vni.is_some() {
                return Err(usage_error(
                    format!("a {kind} tunnel has no VNI"),
                    "GRE tunnels have a --key instead",
                ));
            }
            if self.port.is_some() {
                return Err(usage_error(
                    format!("a {kind} tunnel has no UDP port"),
                    "GRE is a protocol of its own, beside UDP",
                ));
            }
        } else if self.key.is_some() {
            return Err(usage_error(
                format!("a {kind} tunnel has no key"),
                "it has a --vni instead",
            ));
        } else if self.vni.is_none() {
            return Err(usage_error(
                format!("a {kind} tunnel needs --vni"),
                "specify the number of its network, 1 to 16777215, the same on all hosts",
            ));
        }
        if !self.learning && kind != TunnelKind::Vxlan {
            return Err(usage_error(
                format!("a {kind} tunnel does not learn MACs, so --no-learning has no effect"),
                "leave it out",
            ));
        }
        Ok(())
    }

    fn check_bridge(&self) -> Result<()> {
        let Self { kind, bridge, .. } = self;
        if bridge.is_some() && !kind.carries_ethernet() {
            return Err(usage_error(
                "a gre tunnel carries IP packets, no Ethernet frames, so it cannot be a \
                 bridge's port",
                "write gretap, or give it --address and --route",
            ));
        }
        if self.vlan.is_some() && bridge.is_none() {
            return Err(usage_error(
                "--vlan needs --bridge",
                "it says which VLAN of the bridge the tunnel's port is in",
            ));
        }
        if !self.vlans.is_empty() && (bridge.is_none() || self.vlan.is_some()) {
            return Err(usage_error(
                "--trunk needs --bridge, and cannot be used with --vlan",
                "--trunk carries several VLANs of a bridge with tags, and --vlan one without",
            ));
        }
        if !self.peers.is_empty() {
            kind.check_supports_peers(bridge.is_some())?;
        }
        if bridge.is_some() && !self.addresses.is_empty() {
            return Err(usage_error(
                "a bridge's port has no addresses of its own",
                "give them to the bridge: netpipe bridge add BRIDGE --address ADDRESS",
            ));
        }
        if bridge.as_ref() == Some(&self.name) {
            return Err(usage_error(
                "the tunnel and its bridge have the same name",
                "give each its own",
            ));
        }
        Ok(())
    }

    fn check_addresses(&self) -> Result<()> {
        if !self.routes.is_empty() && self.kind.carries_ethernet() {
            return Err(usage_error(
                format!("--route needs a gre tunnel, and this is {}", self.kind),
                "a route over frames needs a next hop: `ip route add SUBNET via HOST`",
            ));
        }
        if let Some(address) = self.addresses.iter().find(|one| one.gateway.is_some()) {
            return Err(usage_error(
                format!("`{address}` names a gateway"),
                "the address of a tunnel has no gateway; pass --route SUBNET",
            ));
        }
        if let Some(route) = self.routes.iter().find(|one| one.ip() != one.network()) {
            return Err(usage_error(
                format!("`{route}` has host bits set"),
                format!("did you mean {}/{}?", route.network(), route.prefix()),
            ));
        }
        let ipv6 = self.addresses.iter().any(|one| one.ip.is_ipv6())
            || self.routes.iter().any(IpNetwork::is_ipv6);
        match self.mtu {
            Some(mtu) if ipv6 && mtu.0 < IPV6_MIN_MTU => Err(usage_error(
                format!("IPv6 needs an MTU of at least {IPV6_MIN_MTU}"),
                "pass a larger --mtu",
            )),
            _ => Ok(()),
        }
    }
}

/// Refuses what can be no end of a tunnel.
///
/// # Errors
/// A usage error that says why.
pub fn check_tunnel_endpoint(option: &str, ip: IpAddr, hint: &str) -> Result<()> {
    let why = match ip {
        ip if ip.is_unspecified() => "is the unspecified address",
        ip if ip.is_multicast() => "is a multicast group",
        ip if ip.is_loopback() => "is a loopback address",
        IpAddr::V4(v4) if v4.is_broadcast() || v4.octets()[0] == 0 => "is reserved",
        _ => return Ok(()),
    };
    Err(usage_error(format!("{option} `{ip}` {why}"), hint))
}
