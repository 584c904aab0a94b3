//! One request to plug a target into a link.

use std::net::IpAddr;
use std::ops::{Deref, DerefMut};

use ipnetwork::IpNetwork;

use crate::address::{check_gateway_usable, needs_onlink_gateway_route};
use crate::{
    AddressRange, AddressSpec, AttachLinkOptions, BridgeOrPortFlag, IPV6_MIN_MTU, LinkKind,
    LinkSpec, Mtu, PortMapping, RouteSpec, ServiceName, StaticAddress, Sysctl, Target,
    TrafficShape, first_duplicate,
};
use netpipe_base::{Error, Result};

/// The most addresses of one request. They are reserved in one transaction, which may have
/// 128 operations (etcd's --max-txn-ops); three go for the record and its entries in the
/// index of links, one is left.
const MAX_ADDRESSES: usize = 124;

/// Everything `netpipe attach` was asked for, each part well-formed by itself.
#[derive(Debug, Clone)]
pub struct AttachRequest {
    /// The network namespace.
    pub target: Target,
    pub link: LinkSpec,
    /// The addresses in the order given.
    pub addresses: Vec<AddressSpec>,
    /// The options. They can be used as fields of the request itself.
    pub config: AttachLinkOptions,
    /// Whether the host's end is named as pipework does, if no name is given and that one is
    /// free: `veth1pl4242` for `eth1` of process 4242.
    pub pid_names: bool,
    /// Whether the command is `pipework`.
    pub is_from_pipework: bool,
    /// The switches that it needs on its Linux bridge.
    pub bridge_flags: Vec<BridgeOrPortFlag>,
    /// The far end, if the link is a veth pair to another target.
    pub peer: Option<VethPeerSpec>,
    /// Whether its engine names all routes, so that a served network adds no default route.
    pub own_routes: bool,
    /// The ranges that `auto` draws from instead of the network's, and addresses that it leaves out.
    pub ranges: Vec<AddressRange>,
    pub exclude: Vec<AddressRange>,
    /// How what a new link sends is shaped.
    pub shape: Option<TrafficShape>,
    /// The words by which the container itself asks for this at each start.
    pub at_start: Option<String>,
    /// Whether an existing link leaves its services. Otherwise a request without services keeps them.
    pub no_service: bool,
}

/// The far end of a veth pair between two targets. The `peer` options describe it further.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VethPeerSpec {
    pub target: Target,
    /// The shaping of what it sends.
    pub shape: Option<TrafficShape>,
}

impl VethPeerSpec {
    pub fn new(target: Target) -> Self {
        let shape = None;
        Self { target, shape }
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
    /// A request without options.
    pub fn new(target: Target, link: LinkSpec, addresses: Vec<AddressSpec>) -> Self {
        Self {
            target,
            link,
            addresses,
            config: AttachLinkOptions::default(),
            pid_names: false,
            is_from_pipework: false,
            bridge_flags: Vec::new(),
            peer: None,
            own_routes: false,
            ranges: Vec::new(),
            exclude: Vec::new(),
            shape: None,
            at_start: None,
            no_service: false,
        }
    }

    /// Its link, as the user wrote it.
    pub fn format_link_arg(&self) -> String {
        match (&self.peer, self.link.kind, &self.network) {
            (Some(peer), ..) => format!("{}:{}", LinkKind::Veth, peer.target),
            (_, Some(LinkKind::Routed), Some(network)) => format!("net:{network}"),
            _ => self.link.to_string(),
        }
    }

    /// Whether it touches more than its target and the link: a router, the host's ports, or what
    /// [`Self::needs_peer_nic_or_lease`] names.
    pub fn touches_shared_resources(&self) -> bool {
        self.link.kind == Some(LinkKind::Routed)
            || !self.publish.is_empty()
            || self.needs_peer_nic_or_lease()
    }

    /// Whether it needs another target, a NIC of the host, or a server.
    pub fn needs_peer_nic_or_lease(&self) -> bool {
        self.peer.is_some() || self.link.kind == Some(LinkKind::Phys) || self.wants_lease()
    }

    /// The addresses given as literals.
    pub fn static_addresses(&self) -> impl Iterator<Item = &StaticAddress> {
        self.addresses.iter().filter_map(|address| match address {
            AddressSpec::Static(address) => Some(address),
            _ => None,
        })
    }

    /// The static addresses of both ends.
    pub fn static_ips_of_both_ends(&self) -> impl Iterator<Item = IpAddr> {
        let given = self.static_addresses().chain(&self.peer_addresses);
        given.map(|address| address.ip.ip())
    }

    /// The addresses that may be reserved ones.
    pub fn requested_reserved_ips(&self) -> Vec<IpAddr> {
        self.static_ips_of_both_ends()
            .filter(|_| self.reserved)
            .collect()
    }

    /// Whether a server or router is asked for any address.
    pub fn wants_lease(&self) -> bool {
        self.wants_lease_for_family(true) || self.wants_lease_for_family(false)
    }

    /// Whether a server or router is asked for addresses of that family.
    pub fn wants_lease_for_family(&self, v4: bool) -> bool {
        self.addresses.iter().any(|address| match address {
            AddressSpec::Dhcp => v4,
            AddressSpec::Dhcp6 | AddressSpec::Slaac => !v4,
            _ => false,
        })
    }

    /// Whether an address is to be chosen by netpipe.
    pub fn wants_auto_address(&self) -> bool {
        self.addresses.contains(&AddressSpec::Auto)
    }

    fn count_addresses_of_kind(&self, kind: AddressSpec) -> usize {
        self.addresses.iter().filter(|one| **one == kind).count()
    }

    /// Checks that the parts agree with each other, and adds the routes that gateways need.
    ///
    /// # Errors
    /// A usage error that names the parts at odds.
    pub fn validated(mut self) -> Result<Self> {
        self.check_addresses()?;
        self.check_gateways()?;
        self.check_routes()?;
        if self.wants_auto_address() && self.no_register {
            return Err(
                Error::usage("`auto` needs the registry, which --no-register turns off")
                    .with_hint("specify the address itself, or leave --no-register out"),
            );
        }
        self.check_reserved_option()?;
        let has_ipv6 = self.static_addresses().any(|address| address.ip.is_ipv6());
        self.check_mtu(has_ipv6 || self.wants_lease_for_family(false))?;
        if self.vlan_filtering && self.port_vlan().is_none() {
            return Err(Error::usage("--vlan-filtering needs a port with VLANs")
                .with_hint("pass --vlan or --trunk as well"));
        }
        self.check_dhcp()?;
        if let Some(key) = first_duplicate(self.sysctls.iter().map(|setting| &setting.key)) {
            return Err(Error::usage(format!("the sysctl `{key}` is given twice")));
        }
        self.check_nic_options()?;
        self.check_port_security(self.link.kind)?;
        self.check_veth_peer()?;
        PortMapping::validate_list(&self.publish)?;
        ServiceName::check_count_and_duplicates(&self.services)?;
        self.add_onlink_gateway_routes();
        Ok(self)
    }

    fn check_reserved_option(&self) -> Result<()> {
        if !self.reserved {
            return Ok(());
        }
        if self.no_register {
            return Err(
                Error::usage("--reserved and --no-register exclude each other")
                    .with_hint("leave one of them out"),
            );
        }
        if self.requested_reserved_ips().is_empty() {
            return Err(Error::usage("--reserved needs a fixed address")
                .with_hint("specify the reserved address, such as 10.0.0.5/24"));
        }
        Ok(())
    }

    /// Checks the far end of a veth pair against the near one.
    fn check_veth_peer(&self) -> Result<()> {
        let Some(peer) = &self.peer else {
            return Ok(());
        };
        if peer.target == self.target {
            return Err(Error::usage(format!(
                "both ends of the veth pair would be in `{}`",
                self.target
            ))
            .with_hint("specify another target behind `veth:`"));
        }
        if self.port_vlan().is_some() {
            return Err(Error::usage("a veth pair between two targets has no VLANs")
                .with_hint("leave out --vlan and --trunk, or plug both targets into a bridge"));
        }
        self.check_peer_addresses()?;
        self.check_mtu(
            self.peer_addresses
                .iter()
                .any(|address| address.ip.is_ipv6()),
        )?;
        match (&self.mac, &self.peer_mac) {
            (Some(near), Some(far)) if near == far => {
                Err(Error::usage(format!("both ends have the MAC {}", near.0)))
            }
            _ => Ok(()),
        }
    }

    fn check_peer_addresses(&self) -> Result<()> {
        let own = self.static_addresses().map(|address| address.ip.ip());
        let mut seen: Vec<IpAddr> = own.collect();
        let near = seen.len();
        for address in &self.peer_addresses {
            if let Some(gateway) = address.gateway {
                return Err(Error::usage(format!(
                    "gateway `{gateway}` is on an address of the other end, which gets no default \
                     route"
                ))
                .with_hint("put the gateway on an ADDRESS of TARGET"));
            }
            let ip = address.ip.ip();
            match seen.iter().position(|other| *other == ip) {
                Some(nth) if nth < near => {
                    return Err(Error::usage(format!("both ends have the address `{ip}`"))
                        .with_hint("give each end an address of its own"));
                }
                Some(_) => {
                    return Err(Error::usage(format!("address `{ip}` is given twice")));
                }
                None => seen.push(ip),
            }
        }
        let count = seen.len() + usize::from(self.wants_auto_address());
        let most = MAX_ADDRESSES - 1;
        if count > most {
            return Err(Error::usage(format!(
                "{count} addresses are more than the {most} that a veth pair can have"
            )));
        }
        Ok(())
    }

    fn check_mtu(&self, has_ipv6: bool) -> Result<()> {
        match self.mtu {
            Some(Mtu(mtu)) if has_ipv6 && mtu < IPV6_MIN_MTU => Err(Error::usage(
                "IPv6 needs an MTU of at least 1280 (RFC 8200 section 5)",
            )),
            _ => Ok(()),
        }
    }

    /// Checks what servers and routers are asked for.
    fn check_dhcp(&self) -> Result<()> {
        if !self.dhcp_options().is_default() && !self.wants_lease() {
            return Err(Error::usage(
                "the --dhcp options need the address `dhcp`, `dhcp6` or `slaac`",
            )
            .with_hint("specify `dhcp` as ADDRESS"));
        }
        for kind in [AddressSpec::Dhcp, AddressSpec::Dhcp6, AddressSpec::Slaac] {
            if self.count_addresses_of_kind(kind) > 1 {
                return Err(Error::usage(format!("`{kind}` is given twice")));
            }
        }
        let follows = |setting: &&Sysctl| {
            setting.key.ends_with("/accept_ra") || setting.key.ends_with("/autoconf")
        };
        match self.sysctls.iter().find(follows) {
            Some(setting) if self.count_addresses_of_kind(AddressSpec::Slaac) > 0 => Err(
                Error::usage(format!("`slaac` sets `{}` itself", setting.key))
                    .with_hint("leave one of them out"),
            ),
            _ => Ok(()),
        }
    }

    fn check_addresses(&self) -> Result<()> {
        const MAX_OPTION_VALUES: usize = 256;
        if self.addresses.is_empty() {
            return Err(Error::usage("no ADDRESS was given").with_hint(
                "specify one such as 10.0.0.5/24, or `auto`, or `none` for a bare link",
            ));
        }
        if self.addresses.len() > MAX_ADDRESSES {
            return Err(Error::usage(format!(
                "{} addresses are more than the {MAX_ADDRESSES} that one attach can reserve",
                self.addresses.len()
            ))
            .with_hint(
                "attach with some of them, then pass the others to a second attach with the same \
                   --ifname",
            ));
        }
        if self.routes.len() > MAX_OPTION_VALUES
            || self.sysctls.len() > MAX_OPTION_VALUES
            || self.aliases.len() > MAX_OPTION_VALUES
        {
            return Err(Error::usage(format!(
                "more than {MAX_OPTION_VALUES} routes, sysctls or aliases"
            )));
        }
        if self.addresses.contains(&AddressSpec::None) && self.addresses.len() > 1 {
            return Err(Error::usage("`none` excludes other addresses"));
        }
        if let Some(ip) = first_duplicate(self.static_addresses().map(|address| address.ip.ip())) {
            return Err(Error::usage(format!("address `{ip}` is given twice")));
        }
        if self.count_addresses_of_kind(AddressSpec::Auto) > 1 {
            return Err(Error::usage("`auto` is given twice")
                .with_hint("one `auto` assigns an address from each of the network's subnets"));
        }
        if !self.subnets.is_empty() && !self.wants_auto_address() {
            return Err(Error::usage("--subnet is for `auto`, which was not given"));
        }
        Ok(())
    }

    /// The default gateways, those behind `@` first.
    pub fn all_gateways(&self) -> Vec<IpAddr> {
        let behind = self
            .static_addresses()
            .filter_map(|address| address.gateway);
        behind.chain(self.gateways.iter().copied()).collect()
    }

    /// Adds the routes by which gateways are reached that are in no subnet of the link.
    fn add_onlink_gateway_routes(&mut self) {
        for gateway in self.all_gateways() {
            let own = || self.static_addresses().map(|address| address.ip);
            let is_near = own().any(|ip| ip.contains(gateway));
            let is_apart = own().any(|ip| needs_onlink_gateway_route(ip, gateway));
            if is_apart && !is_near && !has_onlink_route_to(&self.routes, gateway) {
                self.routes
                    .push(RouteSpec::new(IpNetwork::from(gateway), None));
            }
        }
    }

    fn check_gateways(&self) -> Result<()> {
        let given = self.all_gateways();
        for v4 in [true, false] {
            let mut of_family = given.iter().filter(|gateway| gateway.is_ipv4() == v4);
            if let (Some(first), Some(second)) = (of_family.next(), of_family.next()) {
                return Err(Error::usage(format!(
                    "two default gateways: `{first}` and `{second}`"
                ))
                .with_hint("specify at most one for IPv4 and one for IPv6"));
            }
        }
        for gateway in &self.gateways {
            self.check_gateway_reachable(*gateway)?;
        }
        if self.metric.is_some() && given.is_empty() && !self.default_route && !self.wants_lease() {
            return Err(Error::usage("--metric needs a default route")
                .with_hint("pass --gateway or --default-route, or `--route DST,metric=N`"));
        }
        Ok(())
    }

    fn check_gateway_reachable(&self, gateway: IpAddr) -> Result<()> {
        let v4 = gateway.is_ipv4();
        let own = self.static_addresses().filter(|own| own.ip.is_ipv4() == v4);
        let mut reasons = Vec::new();
        for address in own {
            match check_gateway_usable(address.ip, gateway) {
                Ok(()) => return Ok(()),
                Err(reason) => reasons.push(reason),
            }
        }
        // The subnet may be one that is only going to be chosen or given.
        let is_open = self.wants_auto_address() || self.wants_lease_for_family(v4);
        if is_open || has_onlink_route_to(&self.routes, gateway) {
            return Ok(());
        }
        Err(reasons.into_iter().next().unwrap_or_else(|| {
            Error::usage(format!("gateway `{gateway}` is in no subnet of this link"))
                .with_hint("specify an address of its subnet as well")
        }))
    }

    /// Refuses a route for packets from the link's own address if it is to have none.
    fn check_route_table_has_source(&self, to: IpNetwork) -> Result<()> {
        let mut own = self.static_addresses();
        if self.wants_auto_address() || own.any(|own| own.ip.is_ipv4() == to.is_ipv4()) {
            return Ok(());
        }
        Err(Error::usage(format!(
            "the table of route `{to}` needs an address of the same family on the interface"
        ))
        .with_hint("specify an ADDRESS of its family, or leave `table=` out"))
    }

    fn check_routes(&self) -> Result<()> {
        for (nth, route) in self.routes.iter().enumerate() {
            let to = route.destination;
            let place = |route: &RouteSpec| (route.destination, route.metric, route.table);
            let mut before = self.routes[..nth].iter();
            if before.any(|other| place(other) == place(route)) {
                return Err(Error::usage(format!("route `{to}` is given twice")));
            }
            if route.table.is_some() {
                self.check_route_table_has_source(to)?;
            } else if route.is_default() {
                return Err(Error::usage(
                    "a default route is given with --gateway or --default-route",
                ));
            }
        }
        Ok(())
    }
}

/// Whether one of the routes says that a gateway is on the link itself, outside every subnet
/// of it as it may be.
pub fn has_onlink_route_to(routes: &[RouteSpec], gateway: IpAddr) -> bool {
    let in_main = routes.iter().filter(|route| route.table.is_none());
    let mut on_link = in_main.filter(|route| route.via.is_none());
    on_link.any(|route| route.destination.contains(gateway))
}

#[cfg(test)]
mod tests {
    use super::AttachRequest;

    fn sample_request(addresses: &str) -> AttachRequest {
        let addresses = addresses.split_whitespace();
        AttachRequest::new(
            "web".parse().unwrap(),
            "br0".parse().unwrap(),
            addresses.map(|text| text.parse().unwrap()).collect(),
        )
    }

    #[test]
    fn addresses_must_agree() {
        for good in ["10.0.0.5/24 fd00::5/64", "dhcp dhcp6 slaac auto"] {
            assert!(
                sample_request(good).validated().is_ok(),
                "{good:?} was refused"
            );
        }
        for bad in [
            "",
            "none 10.0.0.5/24",
            "10.0.0.5/24 10.0.0.5/25",
            "auto auto",
            "dhcp dhcp",
            "slaac 10.0.0.5/24 slaac",
            "dhcp none",
            "10.0.0.5/24@10.0.0.1 10.0.0.6/24@10.0.0.2",
        ] {
            assert!(
                sample_request(bad).validated().is_err(),
                "{bad:?} was accepted"
            );
        }
    }

    #[test]
    fn what_a_client_is_told_needs_a_client() {
        let mut told = sample_request("10.0.0.5/24");
        told.dhcp_hostname = Some("web".parse().unwrap());
        assert!(told.clone().validated().is_err());
        told.addresses.push("dhcp".parse().unwrap());
        assert!(told.validated().is_ok());
    }

    #[test]
    fn a_gateway_must_be_on_the_link() {
        let mut outside = sample_request("10.0.0.5/24");
        outside.gateways = vec!["10.1.0.1".parse().unwrap()];
        let error = outside.validated().unwrap_err().to_string();
        assert!(error.contains("outside 10.0.0.0/24"), "{error}");
    }

    #[test]
    fn a_gateway_apart_is_reached_by_a_route() {
        let routes = |addresses: &str| sample_request(addresses).validated().unwrap().config.routes;
        let to_gateway = ["203.0.113.1/32".parse().unwrap()];
        assert_eq!(routes("198.51.100.9/32@203.0.113.1"), to_gateway);
        assert_eq!(routes("203.0.113.7/24 198.51.100.9/32@203.0.113.1"), []);
        assert_eq!(routes("fd00::5/128@fe80::1"), []);
        let mut given = sample_request("198.51.100.9/32");
        given.gateways = vec!["203.0.113.1".parse().unwrap()];
        assert_eq!(given.validated().unwrap().config.routes, to_gateway);
    }

    #[test]
    fn a_sysctl_is_given_once() {
        let mut twice = sample_request("none");
        let settings = ["net.ipv4.ip_forward=1", "net/ipv4/ip_forward=0"];
        twice.sysctls = settings.map(|text| text.parse().unwrap()).into();
        assert!(twice.validated().is_err());
    }
}
