//! Validates leases, since servers may be wrong or hostile. An invalid host address is an error;
//! other unusable values are ignored with a warning.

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
use netpipe_sys::dhcp::{Dhcp4Lease, DhcpOrSlaacResult};
use netpipe_sys::dhcp6::Dhcp6Lease;
use netpipe_sys::slaac::SlaacAddress;

/// The maximum number of routes accepted from a server.
const MAX_ROUTES: usize = 64;
/// The maximum number of name servers and of domains that are recorded.
const MAX_OPTION_ENTRIES: usize = 16;
/// The minimum MTU accepted from a server: the size that every host must take (RFC 791 section
/// 3.1).
const MIN_MTU: u16 = 576;

/// What a lease is checked against: the attachment and its target's state.
pub struct LeaseValidator<'a> {
    pub record: &'a AttachmentRecord,
    pub inside: &'a NetnsSnapshot,
    /// Whether it accepts an IPv4 and an IPv6 default route.
    pub defaults: (bool, bool),
}

/// The validated leases, and warnings about the values that were ignored.
pub fn response_to_valid_leases(
    bench: &LeaseValidator<'_>,
    given: &DhcpOrSlaacResult,
) -> Result<(Vec<AddressLease>, Vec<String>)> {
    let mut left_out = Vec::new();
    let leases = match given {
        DhcpOrSlaacResult::V4(given) => vec![bench.lease_from_dhcp4(given, &mut left_out)?],
        DhcpOrSlaacResult::V6(given) => vec![bench.lease_from_dhcp6(given, &mut left_out)?],
        DhcpOrSlaacResult::Routers(made) => made
            .iter()
            .map(|made| bench.lease_from_slaac(made))
            .collect(),
    };
    for lease in &leases {
        bench.inside.check_address_free(
            lease.address,
            &bench.record.owner.ifname,
            bench.record.same_subnet,
        )?;
    }
    Ok((leases, left_out))
}

fn unusable_lease_error(who: &str, why: &str) -> Error {
    Error::failed(format!("{who} gave an unusable lease: {why}")).with_hint(
        "check the server's configuration, and whether another server answers on that link",
    )
}

/// The leased address, or why it is not a valid host address.
fn validate_host_address(given: &Dhcp4Lease) -> Result<IpNetwork, String> {
    let mask = u32::from(given.mask);
    if mask == 0 {
        return Err(format!("{} without a subnet mask", given.address));
    }
    if mask.leading_ones() != mask.count_ones() {
        return Err(format!(
            "{} with the subnet mask {}",
            given.address, given.mask
        ));
    }
    let address = Ipv4Network::new(given.address, mask.leading_ones() as u8);
    let address = IpNetwork::V4(address.map_err(|error| error.to_string())?);
    check_assignable_address(address).map_err(|error| error.to_string())?;
    Ok(address)
}

/// A route's destination, if it is a unicast subnet.
fn parse_unicast_route_destination(destination: Ipv4Addr, length: u8) -> Option<IpNetwork> {
    let leads =
        !destination.is_multicast() && !destination.is_loopback() && destination.octets()[0] != 0;
    let network = Ipv4Network::new(destination, length)
        .ok()
        .filter(|_| leads)?;
    Ipv4Network::new(network.network(), length)
        .map(IpNetwork::V4)
        .ok()
}

/// Whether a router is on-link, by the address's subnet or one of the routes.
fn is_router_on_link(address: IpNetwork, routes: &[RouteSpec], router: IpAddr) -> bool {
    let mut direct = routes.iter().filter(|route| route.via.is_none());
    check_gateway_in_subnet(address, router).is_ok()
        || direct.any(|route| route.destination.contains(router))
}

impl LeaseValidator<'_> {
    fn lease_from_dhcp4(
        &self,
        given: &Dhcp4Lease,
        left_out: &mut Vec<String>,
    ) -> Result<AddressLease> {
        let who = format!("DHCP server {}", given.server);
        let address =
            validate_host_address(given).map_err(|why| unusable_lease_error(&who, &why))?;
        let mut note = |text: String| left_out.push(format!("{who}: {text}"));
        let (routes, told) = self.usable_classless_routes(given, address, &mut note);
        // Classless routes override the router option (RFC 3442).
        let routers: Vec<Ipv4Addr> = match given.routes {
            Some(_) => told.into_iter().collect(),
            None => given
                .routers
                .iter()
                .copied()
                .take(MAX_OPTION_ENTRIES)
                .collect(),
        };
        let on_link = |router: &Ipv4Addr| is_router_on_link(address, &routes, IpAddr::V4(*router));
        let usable = routers.iter().copied().find(on_link);
        if let (None, Some(first)) = (usable, routers.first()) {
            note(format!(
                "its router {first} is not on the link of {address}, so there is no default route"
            ));
        }
        let id = dhcp_client_identity(self.record).id;
        Ok(AddressLease {
            kind: LeaseKind::Dhcp,
            address,
            server: Some(IpAddr::V4(given.server)),
            client: format_colon_hex(&[&[id.type_byte()], id.value()].concat()),
            iaid: None,
            server_id: None,
            obtained: unix_now_secs(),
            seconds: given.seconds,
            preferred: None,
            renew: given.renew,
            rebind: given.rebind,
            routers: routers.into_iter().map(IpAddr::V4).collect(),
            default_via: usable.filter(|_| self.defaults.0).map(IpAddr::V4),
            mtu: self.usable_mtu(given.mtu, &mut note),
            dns: filter_valid_nameservers(given.dns.iter().map(|ip| IpAddr::V4(*ip)), &mut note),
            search: filter_valid_domains(&given.search, &mut note),
            domain: filter_valid_domains(given.domain.as_slice(), &mut note).pop(),
            routes,
        })
    }

    /// The usable classless routes, on-link ones first, and the default route's gateway.
    fn usable_classless_routes(
        &self,
        given: &Dhcp4Lease,
        address: IpNetwork,
        note: &mut dyn FnMut(String),
    ) -> (Vec<RouteSpec>, Option<Ipv4Addr>) {
        let all = given.routes.as_deref().unwrap_or_default();
        let mut routes: Vec<RouteSpec> = Vec::new();
        let mut refused = 0;
        let is_direct = |route: &&(Ipv4Addr, u8, Ipv4Addr)| route.2.is_unspecified();
        let (defaults, others): (Vec<_>, Vec<_>) = all.iter().partition(|route| route.1 == 0);
        let direct = others.iter().copied().filter(is_direct);
        let indirect = others.iter().copied().filter(|route| !is_direct(route));
        for (destination, length, router) in direct.chain(indirect).copied() {
            let via = Some(IpAddr::V4(router)).filter(|_| !router.is_unspecified());
            let reached = via.is_none_or(|via| is_router_on_link(address, &routes, via));
            let usable = reached && routes.len() < MAX_ROUTES;
            match parse_unicast_route_destination(destination, length).filter(|_| usable) {
                Some(destination) if !self.has_route_to(&routes, destination) => {
                    routes.push(RouteSpec::new(destination, via));
                }
                _ => refused += 1,
            }
        }
        if refused > 0 {
            note(format!(
                "{refused} of its {} routes are ignored: they are invalid, redundant or too many",
                all.len()
            ));
        }
        let default = defaults.into_iter().find(|route| !is_direct(route));
        (routes, default.map(|route| route.2))
    }

    /// Whether the target, the record or `routes` already has a route to that subnet.
    fn has_route_to(&self, routes: &[RouteSpec], destination: IpNetwork) -> bool {
        let own = self.inside.link(&self.record.owner.ifname);
        let foreign = self.inside.routes.iter().any(|route| {
            route.destination == destination
                && route.metric == 0
                && own.map(|link| link.index) != Some(route.link)
        });
        let given = |route: &RouteSpec| route.destination == destination;
        foreign || routes.iter().any(given) || self.record.routes.iter().any(given)
    }

    fn usable_mtu(&self, given: Option<u16>, note: &mut dyn FnMut(String)) -> Option<u32> {
        let mtu = given?;
        let has_ipv6 = self.record.all_addresses().any(IpNetwork::is_ipv6)
            || self.record.leasing.requests_ipv6();
        let why = match u32::from(mtu) {
            _ if mtu < MIN_MTU => "too small for IPv4",
            wanted if wanted > self.record.mtu => "larger than the link's",
            wanted if has_ipv6 && wanted < IPV6_MIN_MTU => "too small for IPv6",
            wanted => return Some(wanted),
        };
        note(format!("its MTU {mtu} is ignored: it is {why}"));
        None
    }

    fn lease_from_dhcp6(
        &self,
        given: &Dhcp6Lease,
        left_out: &mut Vec<String>,
    ) -> Result<AddressLease> {
        let who = "the DHCPv6 server";
        let refuse = |why: &str| {
            Err(unusable_lease_error(
                who,
                &format!("{}, {why}", given.address),
            ))
        };
        if given.address.is_unicast_link_local() {
            return refuse("a link-local address");
        }
        // DHCPv6 gives no prefix length; only routers do (RFC 8415 section 18.2.10.1).
        let address = IpNetwork::new(IpAddr::V6(given.address), 128)
            .map_err(|error| unusable_lease_error(who, &error.to_string()))?;
        check_assignable_address(address)
            .map_err(|error| unusable_lease_error(who, &error.to_string()))?;
        if given.server.is_empty() || given.server.len() > 130 {
            return refuse("with an invalid server id");
        }
        let mut note = |text: String| left_out.push(format!("{who}: {text}"));
        let client = dhcp_client_identity(self.record);
        Ok(AddressLease {
            kind: LeaseKind::Dhcp6,
            address,
            server: None,
            client: format_colon_hex(&[&[0, 4], &client.duid[..]].concat()),
            iaid: Some(client.iaid),
            server_id: Some(format_colon_hex(&given.server)),
            obtained: unix_now_secs(),
            seconds: given.seconds,
            preferred: Some(given.preferred),
            renew: given.renew,
            rebind: given.rebind,
            routers: Vec::new(),
            default_via: None,
            routes: Vec::new(),
            mtu: None,
            dns: filter_valid_nameservers(given.dns.iter().map(|ip| IpAddr::V6(*ip)), &mut note),
            search: filter_valid_domains(&given.search, &mut note),
            domain: None,
        })
    }

    fn lease_from_slaac(&self, made: &SlaacAddress) -> AddressLease {
        let router = made.router.map(IpAddr::V6);
        AddressLease {
            kind: LeaseKind::Slaac,
            address: made.ip,
            server: router,
            client: self.record.mac.to_string(),
            iaid: None,
            server_id: None,
            obtained: unix_now_secs(),
            seconds: made.left.0,
            preferred: Some(made.left.1),
            renew: made.left.1,
            rebind: made.left.1,
            routers: router.into_iter().collect(),
            default_via: router.filter(|_| self.defaults.1),
            routes: Vec::new(),
            mtu: None,
            dns: Vec::new(),
            search: Vec::new(),
            domain: None,
        }
    }
}

/// The valid name servers.
fn filter_valid_nameservers(
    all: impl Iterator<Item = IpAddr>,
    note: &mut dyn FnMut(String),
) -> Vec<IpAddr> {
    let (mut good, bad): (Vec<_>, Vec<_>) = all.partition(|ip| {
        let broadcast = matches!(ip, IpAddr::V4(v4) if v4.is_broadcast() || v4.octets()[0] == 0);
        !ip.is_multicast() && !ip.is_unspecified() && !broadcast
    });
    let surplus = good.len().saturating_sub(MAX_OPTION_ENTRIES) + bad.len();
    if surplus > 0 {
        note(format!("{surplus} of its name servers are ignored"));
    }
    good.truncate(MAX_OPTION_ENTRIES);
    good
}

fn filter_valid_domains(all: &[String], note: &mut dyn FnMut(String)) -> Vec<String> {
    let mut good = Vec::new();
    for text in all {
        let name = text.trim_end_matches(['.', '\0']);
        match name.parse::<DhcpHostname>() {
            Ok(name) if good.len() < MAX_OPTION_ENTRIES => good.push(name.to_string()),
            Ok(_) => {}
            Err(_) => note(format!(
                "the domain `{}` is ignored",
                escape_and_truncate(text)
            )),
        }
    }
    good
}
