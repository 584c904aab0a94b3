//! Checks what a DHCP server or an IPv6 router has sent, before netpipe applies it to a container.
//!
//! Any machine on the LAN can answer a DHCP request, so the server may be misconfigured or hostile.
//! An invalid host address or DHCPv6 server id is an error. Any other unusable value is dropped,
//! mostly with a warning, and the container gets the rest of the lease.

use std::net::{IpAddr, Ipv4Addr};

use ipnetwork::{IpNetwork, Ipv4Network};

use netpipe_base::{Error, Result, unix_now_secs};
use netpipe_lookup::NetnsSnapshot;
use netpipe_plan::lease::dhcp_client_identity;
use netpipe_plan::step::dhcp_step::format_colon_hex;
use netpipe_registry::lease::{AddressLease, LeaseKind};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{
    DhcpHostname, IPV6_MIN_MTU, RouteSpec, check_assignable_address, check_gateway_in_subnet,
    escape_and_truncate,
};
use netpipe_sys::dhcp::{Dhcp4Lease, DynamicAddressResponse};
use netpipe_sys::dhcp6::Dhcp6Lease;
use netpipe_sys::slaac::SlaacAddress;

const MAX_ROUTES: usize = 64;
/// The maximum number of routers, name servers or search domains that are recorded from a lease.
const MAX_OPTION_ENTRIES: usize = 16;
/// The minimum MTU accepted from a server: the datagram size that every host must accept (RFC 791
/// section 3.1).
const MIN_MTU: u16 = 576;
/// The maximum length of a DUID in bytes, with its type (RFC 8415 section 11.1).
const MAX_DUID_LEN: usize = 130;
/// The type prefix of a DUID that is a UUID (RFC 6355).
const DUID_TYPE_UUID: [u8; 2] = [0, 4];

pub struct LeaseValidator<'a> {
    pub record: &'a AttachmentRecord,
    pub netns_state: &'a NetnsSnapshot,
    /// Whether the attachment accepts a default route from a lease, for IPv4 and for IPv6.
    pub accepts_default_routes: (bool, bool),
}

/// Converts a server's response into validated leases. Also returns warnings about the values that
/// were ignored. Fails if a leased address or its subnet conflicts with another link of the target.
pub fn response_to_valid_leases(
    validator: &LeaseValidator<'_>,
    response: &DynamicAddressResponse,
) -> Result<(Vec<AddressLease>, Vec<String>)> {
    let mut warnings = Vec::new();
    let leases = match response {
        DynamicAddressResponse::V4(response) => {
            vec![validator.lease_from_dhcp4(response, &mut warnings)?]
        }
        DynamicAddressResponse::V6(response) => {
            vec![validator.lease_from_dhcp6(response, &mut warnings)?]
        }
        DynamicAddressResponse::Slaac(addresses) => {
            addresses.iter().map(|address| validator.lease_from_slaac(address)).collect()
        }
    };

    for lease in &leases {
        validator.netns_state.reject_address_or_subnet_in_use(
            lease.address,
            &validator.record.owner.ifname,
            validator.record.same_subnet,
        )?;
    }
    Ok((leases, warnings))
}

impl LeaseValidator<'_> {
    fn lease_from_dhcp4(
        &self,
        lease: &Dhcp4Lease,
        warnings: &mut Vec<String>,
    ) -> Result<AddressLease> {
        let server_description = format!("DHCP server {}", lease.server);
        let address = validate_leased_ipv4_and_netmask(lease)
            .map_err(|reason| unusable_lease_error(&server_description, &reason))?;
        let mut warn = |text: String| warnings.push(format!("{server_description}: {text}"));

        // The routes come first, because one of them may be what makes a router reachable.
        let routes = self.usable_classless_routes(lease, address, &mut warn);
        let routers = list_offered_routers(lease);
        let usable_router = choose_on_link_router(&routers, address, &routes, &mut warn);
        let (accepts_ipv4_default, _accepts_ipv6_default) = self.accepts_default_routes;
        let gateway = if accepts_ipv4_default { usable_router } else { None };

        // Record the client identifier as it is sent: a type byte, followed by the value.
        let identity = dhcp_client_identity(self.record).id;
        let mut client_id = vec![identity.type_byte()];
        client_id.extend_from_slice(identity.value());
        Ok(AddressLease {
            kind: LeaseKind::Dhcp,
            address,
            server: Some(IpAddr::V4(lease.server)),
            client: format_colon_hex(&client_id),
            iaid: None,
            server_id: None,
            obtained: unix_now_secs(),
            seconds: lease.seconds,
            preferred: None,
            renew: lease.renew,
            rebind: lease.rebind,
            routers: routers.into_iter().map(IpAddr::V4).collect(),
            default_via: gateway.map(IpAddr::V4),
            mtu: self.usable_mtu(lease.mtu, &mut warn),
            dns: filter_valid_nameservers(lease.dns.iter().map(|ip| IpAddr::V4(*ip)), &mut warn),
            search: filter_valid_domains(&lease.search, &mut warn),
            domain: filter_valid_domains(lease.domain.as_slice(), &mut warn).pop(),
            routes,
        })
    }

    /// Returns the usable classless static routes, on-link routes first, without the default route.
    fn usable_classless_routes(
        &self,
        lease: &Dhcp4Lease,
        address: IpNetwork,
        warn: &mut dyn FnMut(String),
    ) -> Vec<RouteSpec> {
        // Take the routes without a router first, because they can make other routers reachable.
        let mut offered = list_offered_routes(lease);
        offered.sort_by_key(|route| route.router.is_some());

        let mut routes: Vec<RouteSpec> = Vec::new();
        let mut ignored_count = 0;
        for route in offered.iter().filter(|route| !route.is_default()) {
            match self.validate_route(route, address, &routes) {
                Some(valid) => routes.push(valid),
                None => ignored_count += 1,
            }
        }

        if ignored_count > 0 {
            warn(format!(
                "{ignored_count} of its {} routes are ignored: they are invalid, redundant or \
                 too many",
                offered.len()
            ));
        }
        routes
    }

    fn validate_route(
        &self,
        route: &OfferedRoute,
        address: IpNetwork,
        accepted: &[RouteSpec],
    ) -> Option<RouteSpec> {
        let destination = parse_unicast_route_destination(route.destination, route.prefix_len)?;
        if accepted.len() >= MAX_ROUTES || self.has_route_to(accepted, destination) {
            return None;
        }

        let via = route.router.map(IpAddr::V4);
        let is_reachable = via.is_none_or(|via| is_router_on_link(address, accepted, via));
        is_reachable.then(|| RouteSpec::new(destination, via))
    }

    /// Returns whether the record or `routes` already has a route to `destination`, or another link
    /// in the target has one with metric 0.
    fn has_route_to(&self, routes: &[RouteSpec], destination: IpNetwork) -> bool {
        let own_link = self.netns_state.link(&self.record.owner.ifname);
        let is_on_other_link = self.netns_state.routes.iter().any(|route| {
            route.destination == destination
                && route.metric == 0
                && own_link.map(|link| link.index) != Some(route.link)
        });
        let has_destination = |route: &RouteSpec| route.destination == destination;
        is_on_other_link
            || routes.iter().any(has_destination)
            || self.record.routes.iter().any(has_destination)
    }

    fn usable_mtu(&self, offered_mtu: Option<u16>, warn: &mut dyn FnMut(String)) -> Option<u32> {
        let mtu = offered_mtu?;
        let has_ipv6 = self.record.addresses_of_both_link_ends().any(IpNetwork::is_ipv6)
            || self.record.leasing.requests_ipv6();
        let reason = match u32::from(mtu) {
            _ if mtu < MIN_MTU => "too small for IPv4",
            value if value > self.record.mtu => "larger than the link's",
            value if has_ipv6 && value < IPV6_MIN_MTU => "too small for IPv6",
            value => return Some(value),
        };
        warn(format!("its MTU {mtu} is ignored: it is {reason}"));
        None
    }

    fn lease_from_dhcp6(
        &self,
        lease: &Dhcp6Lease,
        warnings: &mut Vec<String>,
    ) -> Result<AddressLease> {
        let source = "the DHCPv6 server";
        let refuse = |reason: &str| {
            Err(unusable_lease_error(source, &format!("{}, {reason}", lease.address)))
        };

        if lease.address.is_unicast_link_local() {
            return refuse("a link-local address");
        }
        // Use /128: DHCPv6 provides no prefix length, only router advertisements do (RFC 8415
        // section 18.2.10.1).
        let address = IpNetwork::new(IpAddr::V6(lease.address), 128)
            .map_err(|error| unusable_lease_error(source, &error.to_string()))?;
        check_assignable_address(address)
            .map_err(|error| unusable_lease_error(source, &error.to_string()))?;
        if lease.server.is_empty() || lease.server.len() > MAX_DUID_LEN {
            return refuse("with an invalid server id");
        }

        let mut warn = |text: String| warnings.push(format!("{source}: {text}"));
        let client = dhcp_client_identity(self.record);
        Ok(AddressLease {
            kind: LeaseKind::Dhcp6,
            address,
            server: None,
            client: format_colon_hex(&[&DUID_TYPE_UUID, &client.duid[..]].concat()),
            iaid: Some(client.iaid),
            server_id: Some(format_colon_hex(&lease.server)),
            obtained: unix_now_secs(),
            seconds: lease.seconds,
            preferred: Some(lease.preferred),
            renew: lease.renew,
            rebind: lease.rebind,
            routers: Vec::new(),
            default_via: None,
            routes: Vec::new(),
            mtu: None,
            dns: filter_valid_nameservers(lease.dns.iter().map(|ip| IpAddr::V6(*ip)), &mut warn),
            search: filter_valid_domains(&lease.search, &mut warn),
            domain: None,
        })
    }

    /// Converts an address from a router advertisement. It is due for renewal when its preferred
    /// lifetime ends.
    fn lease_from_slaac(&self, address: &SlaacAddress) -> AddressLease {
        let router = address.router.map(IpAddr::V6);
        let (valid_secs, preferred_secs) = address.lifetimes;
        let (_accepts_ipv4_default, accepts_ipv6_default) = self.accepts_default_routes;
        AddressLease {
            kind: LeaseKind::Slaac,
            address: address.ip,
            server: router,
            client: self.record.mac.to_string(),
            iaid: None,
            server_id: None,
            obtained: unix_now_secs(),
            seconds: valid_secs,
            preferred: Some(preferred_secs),
            renew: preferred_secs,
            rebind: preferred_secs,
            routers: router.into_iter().collect(),
            default_via: if accepts_ipv6_default { router } else { None },
            routes: Vec::new(),
            mtu: None,
            dns: Vec::new(),
            search: Vec::new(),
            domain: None,
        }
    }
}

fn unusable_lease_error(source: &str, reason: &str) -> Error {
    Error::failed(format!("{source} sent an unusable lease: {reason}")).with_hint(
        "check the server's configuration, and whether another server answers on that link",
    )
}

/// Returns the leased address with its prefix length, or the reason why it is not a valid host
/// address.
fn validate_leased_ipv4_and_netmask(lease: &Dhcp4Lease) -> Result<IpNetwork, String> {
    let mask = u32::from(lease.mask);
    if mask == 0 {
        return Err(format!("{} without a subnet mask", lease.address));
    }
    // A real mask is a run of ones followed by zeros. One such as `255.0.255.0` has no prefix
    // length.
    if mask.leading_ones() != mask.count_ones() {
        return Err(format!("{} with the subnet mask {}", lease.address, lease.mask));
    }

    let address = Ipv4Network::new(lease.address, mask.leading_ones() as u8);
    let address = IpNetwork::V4(address.map_err(|error| error.to_string())?);
    check_assignable_address(address).map_err(|error| error.to_string())?;
    Ok(address)
}

fn parse_unicast_route_destination(destination: Ipv4Addr, length: u8) -> Option<IpNetwork> {
    let is_unicast = !destination.is_multicast()
        && !destination.is_loopback()
        && !is_in_zero_network(destination);
    if !is_unicast {
        return None;
    }

    // Build the network twice: the first finds the subnet's base address, so that the second has no
    // host bits set.
    let network = Ipv4Network::new(destination, length).ok()?;
    Ipv4Network::new(network.network(), length).map(IpNetwork::V4).ok()
}

/// Returns whether the address is in 0.0.0.0/8, which is never a valid destination (RFC 1122).
fn is_in_zero_network(ip: Ipv4Addr) -> bool {
    ip.octets()[0] == 0
}

/// A classless static route as a DHCP server offers it (RFC 3442).
struct OfferedRoute {
    destination: Ipv4Addr,
    prefix_len: u8,
    /// `None` for a route that is directly on the link.
    router: Option<Ipv4Addr>,
}

impl OfferedRoute {
    fn is_default(&self) -> bool {
        self.prefix_len == 0
    }
}

/// Returns the lease's classless static routes, unchecked. A router of `0.0.0.0` means that the
/// destination is on the link.
fn list_offered_routes(lease: &Dhcp4Lease) -> Vec<OfferedRoute> {
    let mut routes = Vec::new();
    for &(destination, prefix_len, router) in lease.routes.as_deref().unwrap_or_default() {
        let router = (!router.is_unspecified()).then_some(router);
        routes.push(OfferedRoute { destination, prefix_len, router });
    }
    routes
}

/// Returns the routers that the server offers for the default route. Classless static routes override
/// the router option (RFC 3442).
fn list_offered_routers(lease: &Dhcp4Lease) -> Vec<Ipv4Addr> {
    if lease.routes.is_none() {
        return lease.routers.iter().copied().take(MAX_OPTION_ENTRIES).collect();
    }

    let offered = list_offered_routes(lease);
    let gateway = offered.iter().filter(|route| route.is_default()).find_map(|route| route.router);
    Vec::from_iter(gateway)
}

fn choose_on_link_router(
    routers: &[Ipv4Addr],
    address: IpNetwork,
    routes: &[RouteSpec],
    warn: &mut dyn FnMut(String),
) -> Option<Ipv4Addr> {
    let first_router = routers.first()?;
    let is_on_link = |router: &Ipv4Addr| is_router_on_link(address, routes, IpAddr::V4(*router));
    let usable_router = routers.iter().copied().find(is_on_link);
    if usable_router.is_none() {
        warn(format!(
            "its router {first_router} is not on the link of {address}, so there is no default route"
        ));
    }
    usable_router
}

/// Returns whether a router is on-link: another valid host address in the subnet of `address`, or
/// covered by one of the `routes` that have no gateway.
fn is_router_on_link(address: IpNetwork, routes: &[RouteSpec], router: IpAddr) -> bool {
    let mut direct_routes = routes.iter().filter(|route| route.via.is_none());
    check_gateway_in_subnet(address, router).is_ok()
        || direct_routes.any(|route| route.destination.contains(router))
}

fn filter_valid_nameservers(
    servers: impl Iterator<Item = IpAddr>,
    warn: &mut dyn FnMut(String),
) -> Vec<IpAddr> {
    let (mut valid, invalid): (Vec<_>, Vec<_>) = servers.partition(|ip| {
        let is_special_ipv4 =
            matches!(ip, IpAddr::V4(v4) if v4.is_broadcast() || is_in_zero_network(*v4));
        !ip.is_multicast() && !ip.is_unspecified() && !is_special_ipv4
    });

    let ignored_count = valid.len().saturating_sub(MAX_OPTION_ENTRIES) + invalid.len();
    if ignored_count > 0 {
        warn(format!("{ignored_count} of its name servers are ignored"));
    }
    valid.truncate(MAX_OPTION_ENTRIES);
    valid
}

fn filter_valid_domains(domains: &[String], warn: &mut dyn FnMut(String)) -> Vec<String> {
    let mut valid = Vec::new();
    for text in domains {
        let name = text.trim_end_matches(['.', '\0']);
        match name.parse::<DhcpHostname>() {
            Ok(name) if valid.len() < MAX_OPTION_ENTRIES => valid.push(name.to_string()),
            Ok(_) => {}
            Err(_) => warn(format!("the domain `{}` is ignored", escape_and_truncate(text))),
        }
    }
    valid
}
