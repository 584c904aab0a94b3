//! Holds what the user asked of `netpipe tunnel add`, and checks that the options fit together.

use std::collections::HashSet;
use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::ip::is_ipv6_link_local;
use crate::{
    IPV6_MIN_MTU, IfName, Mtu, StaticAddress, Trunk, TunnelEncapParams, TunnelHost, TunnelKey,
    TunnelKind, TunnelTos, TunnelTtl, UdpPort, VlanEdits, VlanId, Vni,
};
use netpipe_base::{Error, Result};

/// The arguments and options of `netpipe tunnel add`. Each field is well-formed, but only
/// `validated` checks the fields against each other.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TunnelSpec {
    pub kind: TunnelKind,
    pub name: IfName,
    /// The tunnel's source address on this host. If `None`, the preferred source address of the
    /// route to `remote` is used.
    pub local: Option<IpAddr>,
    /// The address of the first remote host. `None` for a VXLAN tunnel that uses a multicast group,
    /// or whose peers are added later.
    pub remote: Option<IpAddr>,
    /// The addresses of additional remote hosts, after `remote`.
    pub peers: Vec<IpAddr>,
    /// The hosts that the request is known to mean. An absent one is neither `remote` nor in `peers`.
    pub hosts: Vec<TunnelHost>,
    /// The multicast group to which VXLAN sends broadcast and flooded frames.
    pub group: Option<IpAddr>,
    /// The GRE key, which separates tunnels between the same two hosts.
    pub key: Option<TunnelKey>,
    pub vni: Option<Vni>,
    /// The interface through which the outer packets leave. If `None`, the routing table decides.
    pub dev: Option<IfName>,
    /// The TTL of the outer packets. 0 copies the inner packet's TTL.
    pub ttl: Option<u8>,
    /// The type of service of the outer packets. 1 copies the inner packet's TOS.
    pub tos: Option<u8>,
    /// The UDP port of a VXLAN or Geneve tunnel. `None` means the kind's standard port.
    pub port: Option<UdpPort>,
    /// The tunnel's MTU. If `None`, it is the underlay's MTU minus the encapsulation overhead.
    pub mtu: Option<Mtu>,
    /// Whether a VXLAN tunnel learns from received frames which remote host has each MAC. Must be
    /// `true` for the other kinds, which ignore it.
    pub learning: bool,
    pub bridge: Option<IfName>,
    /// The access VLAN of the tunnel's bridge port.
    pub vlan: Option<VlanId>,
    /// The VLANs of the tunnel's bridge port if it is a trunk. Cannot be combined with `vlan`.
    pub vlans: VlanEdits,
    /// The addresses that this host gets on the tunnel interface.
    pub addresses: Vec<StaticAddress>,
    /// The subnets to route through the tunnel to the remote host.
    pub routes: Vec<IpNetwork>,
}

fn usage_error(message: impl Into<String>, hint: impl Into<String>) -> Error {
    Error::usage(message).with_hint(hint)
}

impl TunnelKind {
    /// Fails if a tunnel of this kind cannot have `count` peers besides its remote.
    pub fn check_peer_count(self, count: usize, is_on_ovs: bool) -> Result<()> {
        // Every flooded frame is sent once per peer.
        const MAX_VXLAN_PEERS: usize = 1024;
        // Each peer has its own bridge port.
        const MAX_MESH_PEERS: usize = 63;

        let max_peers =
            if self == Self::Vxlan && !is_on_ovs { MAX_VXLAN_PEERS } else { MAX_MESH_PEERS };
        if count > max_peers {
            return Err(Error::failed(format!("it can have at most {max_peers} peers"))
                .with_hint("use vxlan with a multicast group"));
        }
        Ok(())
    }
}

impl TunnelSpec {
    /// Checks that the options are consistent with each other, and returns the request unchanged.
    pub fn validated(self) -> Result<Self> {
        // Only the host knows the kind of the bridge, and a Linux bridge allows more peers.
        let is_on_ovs = false;
        self.check_peer_count(is_on_ovs)?;
        self.check_endpoints()?;
        self.check_families()?;
        self.check_options_fit_tunnel_kind()?;
        self.check_bridge()?;
        self.check_addresses_routes_and_mtu()?;
        Ok(self)
    }

    /// Fails if there are too many peers. An address that is repeated counts once.
    pub fn check_peer_count(&self, is_on_ovs: bool) -> Result<()> {
        let peers = self.peers.iter().filter(|ip| Some(**ip) != self.remote);
        self.kind.check_peer_count(peers.collect::<HashSet<_>>().len(), is_on_ovs)
    }

    pub fn encap(&self, local: Option<IpAddr>) -> TunnelEncapParams {
        let default_port = self.kind.default_udp_port();
        TunnelEncapParams {
            kind: self.kind,
            local,
            remote: self.remote.or(self.group),
            id: self.key.map(|key| key.0).or(self.vni.map(|vni| vni.0)),
            ttl: self.ttl.unwrap_or(TunnelTtl::DEFAULT.0),
            tos: self.tos.unwrap_or(TunnelTos::DEFAULT.0),
            port: self.port.map(|port| port.0).or(default_port),
            learning: self.learning && self.kind == TunnelKind::Vxlan,
        }
    }

    pub fn remotes(&self) -> impl Iterator<Item = IpAddr> {
        self.remote.iter().chain(&self.peers).copied()
    }

    pub fn has_peer_host_marked_absent(&self) -> bool {
        self.hosts.iter().any(|host| host.absent)
    }

    /// Returns `remote`, or what stands in for it while its host is absent.
    pub fn remote_ip_or_absent_host_fallback(&self) -> Option<IpAddr> {
        self.remote.or_else(|| {
            let absent = self.hosts.iter().find(|host| host.absent)?;
            Some(self.peers.first().copied().unwrap_or(absent.address))
        })
    }

    /// Sets the VLANs of the tunnel's bridge port so that the tunnel carries a network in `vlan`.
    ///
    /// If the user gave a `trunk`, which carries several VLANs with tags, the trunk must include
    /// that VLAN. Without a trunk, the tunnel becomes an untagged (access) port of `vlan`, if there
    /// is one.
    pub fn with_network_vlan(self, vlan: Option<VlanId>, trunk: Option<Trunk>) -> Result<Self> {
        let vlans = VlanEdits::from_trunk(trunk);
        if let Some(id) = vlan
            && !vlans.is_empty()
            && !vlans.added.contains(id)
        {
            let message = format!("the tunnel's trunk lacks the network's VLAN {id}");
            return Err(usage_error(message, "add that VLAN to the option `trunk`"));
        }

        let vlan = if vlans.is_empty() { vlan } else { None };
        Ok(Self { vlan, vlans, ..self })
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

        match self.group {
            Some(group) => self.check_multicast_group_option(group)?,
            None => self.require_remote_or_vxlan_local_address()?,
        }
        if self.remotes().any(|remote| Some(remote) == self.local) {
            return Err(usage_error(
                "--remote is the same address as --local",
                "specify the other host's address as --remote",
            ));
        }

        if *kind == TunnelKind::Geneve && dev.is_some() {
            return Err(usage_error(
                "--dev cannot be used with a geneve tunnel",
                "the kernel's route to the remote selects it; see `ip route get`",
            ));
        }
        Ok(())
    }

    fn check_multicast_group_option(&self, group: IpAddr) -> Result<()> {
        let kind = self.kind;
        if kind != TunnelKind::Vxlan {
            return Err(usage_error(
                format!("a {kind} tunnel has no multicast group"),
                "pass --remote; only vxlan accepts --group",
            ));
        }
        if self.remote.is_some() {
            return Err(usage_error(
                "--group and --remote cannot be used together",
                "with --group, single hosts are added with `netpipe tunnel peer add`",
            ));
        }
        if !group.is_multicast() {
            return Err(usage_error(
                format!("`{group}` is not a multicast group"),
                "write one such as 239.1.1.1 or ff05::100; a host goes to --remote",
            ));
        }
        if self.dev.is_none() {
            return Err(usage_error(
                "--group needs --dev",
                "specify the link that reaches the group: --dev eth0",
            ));
        }
        Ok(())
    }

    /// Checks that the tunnel has a remote host, or for VXLAN a local address so that peers can be
    /// added later.
    fn require_remote_or_vxlan_local_address(&self) -> Result<()> {
        if self.remote_ip_or_absent_host_fallback().is_some() {
            return Ok(());
        }

        let kind = self.kind;
        if kind != TunnelKind::Vxlan {
            return Err(usage_error(
                format!("a {kind} tunnel needs --remote"),
                "specify the other host's address",
            ));
        }
        if self.local.is_none() {
            return Err(usage_error(
                "the tunnel has no remote endpoint",
                "pass --remote or --group, or --local and then `netpipe tunnel peer add`",
            ));
        }
        Ok(())
    }

    fn check_families(&self) -> Result<()> {
        let endpoints = Vec::from_iter(
            self.remotes()
                .chain(self.remote_ip_or_absent_host_fallback())
                .chain(self.local)
                .chain(self.group),
        );
        let has_ipv4 = endpoints.iter().any(IpAddr::is_ipv4);
        let has_ipv6 = endpoints.iter().any(IpAddr::is_ipv6);
        if has_ipv4 && has_ipv6 {
            return Err(usage_error(
                "the tunnel's endpoints have different address families",
                "specify both as IPv4 or both as IPv6 addresses",
            ));
        }

        if self.kind == TunnelKind::Ip6gretap && !has_ipv6 {
            return Err(usage_error(
                "an ip6gretap tunnel requires IPv6 endpoints, and these are IPv4 addresses",
                "write gretap, or specify IPv6 addresses",
            ));
        }

        if endpoints.iter().any(|ip| is_ipv6_link_local(*ip)) && self.dev.is_none() {
            return Err(usage_error(
                "a link-local end needs --dev",
                "specify the link that it is on: --dev eth0",
            ));
        }
        Ok(())
    }

    fn check_options_fit_tunnel_kind(&self) -> Result<()> {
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
                    "GRE is an IP protocol, and does not use UDP",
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
                "omit it",
            ));
        }
        Ok(())
    }

    fn check_bridge(&self) -> Result<()> {
        let Self { kind, bridge, .. } = self;
        if bridge.is_some() && !kind.carries_ethernet() {
            return Err(usage_error(
                "a gre tunnel carries IP packets, not Ethernet frames, so it cannot be a \
                 bridge's port",
                "write gretap, or give it --address and --route",
            ));
        }

        if self.vlan.is_some() && bridge.is_none() {
            return Err(usage_error(
                "--vlan needs --bridge",
                "it selects the VLAN of the tunnel's bridge port",
            ));
        }
        if !self.vlans.is_empty() && (bridge.is_none() || self.vlan.is_some()) {
            return Err(usage_error(
                "--trunk requires --bridge, and cannot be used with --vlan",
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

    fn check_addresses_routes_and_mtu(&self) -> Result<()> {
        if !self.routes.is_empty() && self.kind.carries_ethernet() {
            return Err(usage_error(
                format!("--route requires a gre tunnel, and this is {}", self.kind),
                "a route over an Ethernet tunnel requires a next hop: `ip route add SUBNET via \
                 HOST`",
            ));
        }
        let address_with_gateway = self.addresses.iter().find(|address| address.gateway.is_some());
        if let Some(address) = address_with_gateway {
            return Err(usage_error(
                format!("`{address}` names a gateway"),
                "the address of a tunnel has no gateway; pass --route SUBNET",
            ));
        }

        let route_with_host_bits = self.routes.iter().find(|route| route.ip() != route.network());
        if let Some(route) = route_with_host_bits {
            return Err(usage_error(
                format!("`{route}` has host bits set"),
                format!("did you mean {}/{}?", route.network(), route.prefix()),
            ));
        }

        let has_ipv6 = self.addresses.iter().any(|address| address.ip.is_ipv6())
            || self.routes.iter().any(IpNetwork::is_ipv6);
        match self.mtu {
            Some(Mtu(mtu)) if has_ipv6 && mtu < IPV6_MIN_MTU => Err(usage_error(
                format!("IPv6 needs an MTU of at least {IPV6_MIN_MTU}"),
                "pass a larger --mtu",
            )),
            _ => Ok(()),
        }
    }
}

/// Checks that `ip` can be a tunnel endpoint. The error names the command-line `option`, and has
/// `hint`.
pub fn check_tunnel_endpoint(option: &str, ip: IpAddr, hint: &str) -> Result<()> {
    let reason = match ip {
        ip if ip.is_unspecified() => "is the unspecified address",
        ip if ip.is_multicast() => "is a multicast group",
        ip if ip.is_loopback() => "is a loopback address",
        IpAddr::V4(v4) if v4.is_broadcast() || v4.octets()[0] == 0 => "is reserved",
        _ => return Ok(()),
    };
    Err(usage_error(format!("{option} `{ip}` {reason}"), hint))
}
