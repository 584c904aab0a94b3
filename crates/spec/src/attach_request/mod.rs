//! Holds what the user asked of `netpipe attach`.
//!
//! An address from DHCP, DHCPv6 or SLAAC is called a *lease*. With `auto` or a lease the subnet is
//! not known yet, so checks that depend on it give the request the benefit of the doubt.

mod validate;

use std::net::IpAddr;
use std::ops::{Deref, DerefMut};

use crate::guard::GuardSetters;
use crate::{
    AddressRange, AddressSpec, AttachLinkOptions, BridgeOrPortFlag, LinkKind, LinkSpec, RouteSpec,
    StaticAddress, Target, TrafficShape,
};

/// The arguments and options of `netpipe attach`. Each field is well-formed, but only `validated`
/// checks the fields against each other.
#[derive(Debug, Clone)]
pub struct AttachRequest {
    pub target: Target,
    pub link: LinkSpec,
    pub addresses: Vec<AddressSpec>,
    /// Whether `auto` is among the addresses only because the user gave none.
    pub implies_auto: bool,
    pub config: AttachLinkOptions,
    /// Whether the host's veth end gets a pipework-style name, such as `veth1pl4242` for `eth1` of
    /// process 4242. Applies only if the user gave no name and the pipework-style name is free.
    pub pid_names: bool,
    /// Whether the request comes from a command line in the syntax of the older tool `pipework`.
    pub is_from_pipework: bool,
    /// The container if it is stateful, for a plugin whose target is only a namespace.
    pub stateful: Option<Box<crate::stateful::StatefulContainer>>,
    /// The bridge and port flags that the attachment needs on its Linux bridge.
    pub bridge_flags: Vec<BridgeOrPortFlag>,
    /// The other end of the veth pair, if the link connects two targets directly.
    pub peer: Option<VethPeerSpec>,
    /// Whether the caller, usually a container engine, specifies all routes, so that netpipe must
    /// not add a default route through the network's gateway.
    pub engine_sets_routes: bool,
    /// The ranges from which `auto` allocates addresses. If empty, the network's ranges apply.
    pub ranges: Vec<AddressRange>,
    /// The addresses that `auto` must not allocate, in addition to the network's own exclusions.
    pub exclude: Vec<AddressRange>,
    /// The traffic shaping for packets that a newly created link sends.
    pub shape: Option<TrafficShape>,
    /// The attach arguments, if the container itself declares this attachment so that it is created
    /// at each container start. `None` for any other request.
    pub at_start: Option<String>,
    /// Whether to remove an existing link from its services. Without this flag, a request that
    /// names no service leaves the link's services unchanged.
    pub no_service: bool,
    /// Who has set the guards, if some are kept from an existing attachment. `None` means that the
    /// requester sets them all.
    pub guard_setters: Option<GuardSetters>,
}

/// The other end of a veth pair between two targets. Its remaining settings are the `peer_*` fields
/// of `AttachLinkOptions`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VethPeerSpec {
    pub target: Target,
    /// The traffic shaping for packets that the peer sends.
    pub shape: Option<TrafficShape>,
}

impl VethPeerSpec {
    pub fn new(target: Target) -> Self {
        Self { target, shape: None }
    }
}

impl Deref for AttachRequest {
    type Target = AttachLinkOptions;

    fn deref(&self) -> &AttachLinkOptions {
        &self.config
    }
}

impl DerefMut for AttachRequest {
    fn deref_mut(&mut self) -> &mut AttachLinkOptions {
        &mut self.config
    }
}

impl AttachRequest {
    pub fn new(target: Target, link: LinkSpec, addresses: Vec<AddressSpec>) -> Self {
        Self {
            target,
            link,
            addresses,
            implies_auto: false,
            config: AttachLinkOptions::default(),
            pid_names: false,
            is_from_pipework: false,
            stateful: None,
            bridge_flags: Vec::new(),
            peer: None,
            engine_sets_routes: false,
            ranges: Vec::new(),
            exclude: Vec::new(),
            shape: None,
            at_start: None,
            no_service: false,
            guard_setters: None,
        }
    }

    /// Formats the request's link in the syntax of the LINK argument. A veth peer is shown as
    /// `veth:TARGET`, and a routed link as `net:NAME`.
    pub fn format_link_arg(&self) -> String {
        match (&self.peer, self.link.kind, &self.config.network) {
            (Some(peer), ..) => format!("{}:{}", LinkKind::Veth, peer.target),
            (_, Some(LinkKind::Routed), Some(network)) => format!("net:{network}"),
            _ => self.link.to_string(),
        }
    }

    /// Returns whether the request affects more than its target and link: a router, published host
    /// ports, a second target, a host NIC, or a server or router that assigns addresses.
    pub fn touches_shared_resources(&self) -> bool {
        self.link.kind == Some(LinkKind::Routed)
            || !self.config.publish.is_empty()
            || self.needs_veth_peer_or_host_nic_or_lease()
    }

    /// Returns whether the request needs a second target, a physical NIC of the host, or an address
    /// from DHCP or SLAAC.
    pub fn needs_veth_peer_or_host_nic_or_lease(&self) -> bool {
        self.peer.is_some() || self.link.kind == Some(LinkKind::Phys) || self.wants_lease()
    }

    pub fn static_addresses(&self) -> impl Iterator<Item = &StaticAddress> {
        self.addresses.iter().filter_map(|address| match address {
            AddressSpec::Static(address) => Some(address),
            _ => None,
        })
    }

    /// Returns the static IP addresses of the target, followed by the addresses of the veth peer.
    pub fn static_ips_of_both_ends(&self) -> impl Iterator<Item = IpAddr> {
        self.static_addresses().chain(&self.config.peer_addresses).map(|address| address.ip.ip())
    }

    /// Returns the IP addresses that the request may use even if they are reserved: the static
    /// addresses of both ends with `--reserved`, and none without.
    pub fn ips_allowed_even_if_reserved(&self) -> Vec<IpAddr> {
        if self.config.reserved { self.static_ips_of_both_ends().collect() } else { Vec::new() }
    }

    /// Returns whether any address is to come from DHCP, DHCPv6 or SLAAC.
    pub fn wants_lease(&self) -> bool {
        self.wants_ipv4_lease() || self.wants_ipv6_lease()
    }

    pub fn wants_ipv4_lease(&self) -> bool {
        self.addresses.contains(&AddressSpec::Dhcp)
    }

    pub fn wants_ipv6_lease(&self) -> bool {
        self.addresses.contains(&AddressSpec::Dhcp6) || self.addresses.contains(&AddressSpec::Slaac)
    }

    pub fn wants_lease_for_family(&self, is_ipv4: bool) -> bool {
        if is_ipv4 { self.wants_ipv4_lease() } else { self.wants_ipv6_lease() }
    }

    pub fn wants_auto_address(&self) -> bool {
        self.addresses.contains(&AddressSpec::Auto)
    }

    /// Returns the default gateways: first from `ADDRESS@GATEWAY`, then from `--gateway`.
    pub fn all_gateways(&self) -> Vec<IpAddr> {
        self.static_addresses()
            .filter_map(|address| address.gateway)
            .chain(self.config.gateways.iter().copied())
            .collect()
    }
}

/// Returns whether a route in the main table makes `gateway` reachable directly on the link, even
/// if the gateway is outside all of the link's subnets.
pub fn has_onlink_route_to(routes: &[RouteSpec], gateway: IpAddr) -> bool {
    routes
        .iter()
        .filter(|route| route.table.is_none() && route.via.is_none())
        .any(|route| route.destination.contains(gateway))
}
