//! Validates leases, since servers may be wrong or hostile. An invalid host address is an error;
//! other unusable values are ignored with a warning.

use std::net::{IpAddr, Ipv4Addr};

use ipnetwork::{IpNetwork, Ipv4Network};

use netpipe_base::{Error, Result, now};
use netpipe_plan::dhcp_step::hex;
use netpipe_plan::lease::client;
use netpipe_registry::lease::{Lease, LeaseKind};
use netpipe_registry::record::AttachmentRecord;
use netpipe_resolve::Inside;
use netpipe_spec::{
    DhcpHostname, LEAST_MTU_OF_IPV6, RouteSpec, check_gateway, check_host_address, shown,
};
use netpipe_sys::dhcp::{Given, Given4};
use netpipe_sys::dhcp6::Given6;
use netpipe_sys::router::Made;

/// The maximum number of routes accepted from a server.
const MOST_ROUTES: usize = 64;
/// The maximum number of name servers and of domains that are recorded.
const MOST_NAMES: usize = 16;
/// The minimum MTU accepted from a server: the size that every host must take (RFC 791 section
/// 3.1).
const LEAST_MTU: u16 = 576;

/// What a lease is checked against: the attachment and its target's state.
pub struct Bench<'a> {
    pub record: &'a AttachmentRecord,
    pub inside: &'a Inside,
    /// Whether it accepts an IPv4 and an IPv6 default route.
    pub defaults: (bool, bool),
}

/// The validated leases, and warnings about the values that were ignored.
pub fn judge(bench: &Bench<'_>, given: &Given) -> Result<(Vec<Lease>, Vec<String>)> {
    let mut left_out = Vec::new();
    let leases = match given {
        Given::V4(given) => vec![bench.of_v4(given, &mut left_out)?],
        Given::V6(given) => vec![bench.of_v6(given, &mut left_out)?],
        Given::Routers(made) => made.iter().map(|made| bench.of_router(made)).collect(),
    };
    for lease in &leases {
        bench.inside.check_free(
            lease.address,
            &bench.record.owner.ifname,
            bench.record.same_subnet,
        )?;
    }
    Ok((leases, left_out))
}

fn nonsense(who: &str, why: &str) -> Error {
    Error::failed(format!("{who} gave an unusable lease: {why}"))
        .hint("check the server's configuration, and whether another server answers on that link")
}

/// The leased address, or why it is not a valid host address.
fn address(given: &Given4) -> Result<IpNetwork, String> {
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
    check_host_address(address).map_err(|error| error.to_string())?;
    Ok(address)
}

/// A route's destination, if it is a unicast subnet.
fn subnet(destination: Ipv4Addr, length: u8) -> Option<IpNetwork> {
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
fn is_on_link(address: IpNetwork, routes: &[RouteSpec], router: IpAddr) -> bool {
    let mut direct = routes.iter().filter(|route| route.via.is_none());
    check_gateway(address, router).is_ok() || direct.any(|route| route.destination.contains(router))
}

impl Bench<'_> {
    fn of_v4(&self, given: &Given4, left_out: &mut Vec<String>) -> Result<Lease> {
        let who = format!("DHCP server {}", given.server);
        let address = address(given).map_err(|why| nonsense(&who, &why))?;
        let mut note = |text: String| left_out.push(format!("{who}: {text}"));
        let (routes, told) = self.routes(given, address, &mut note);
        // Classless routes override the router option (RFC 3442).
        let routers: Vec<Ipv4Addr> = match given.routes {
            Some(_) => told.into_iter().collect(),
            None => given.routers.iter().copied().take(MOST_NAMES).collect(),
        };
        let on_link = |router: &Ipv4Addr| is_on_link(address, &routes, IpAddr::V4(*router));
        let usable = routers.iter().copied().find(on_link);
        if let (None, Some(first)) = (usable, routers.first()) {
            note(format!(
                "its router {first} is not on the link of {address}, so there is no default route"
            ));
        }
        let id = client(self.record).id;
        Ok(Lease {
            kind: LeaseKind::Dhcp,
            address,
            server: Some(IpAddr::V4(given.server)),
            client: hex(&[&[id.kind()], id.value()].concat()),
            iaid: None,
            server_id: None,
            obtained: now(),
            seconds: given.seconds,
            preferred: None,
            renew: given.renew,
            rebind: given.rebind,
            routers: routers.into_iter().map(IpAddr::V4).collect(),
            default_via: usable.filter(|_| self.defaults.0).map(IpAddr::V4),
            mtu: self.mtu(given.mtu, &mut note),
            dns: name_servers(given.dns.iter().map(|ip| IpAddr::V4(*ip)), &mut note),
            search: domains(&given.search, &mut note),
            domain: domains(given.domain.as_slice(), &mut note).pop(),
            routes,
        })
    }

    /// The usable classless routes, on-link ones first, and the default route's gateway.
    fn routes(
        &self,
        given: &Given4,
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
            let reached = via.is_none_or(|via| is_on_link(address, &routes, via));
            let usable = reached && routes.len() < MOST_ROUTES;
            match subnet(destination, length).filter(|_| usable) {
                Some(destination) if !self.is_taken(&routes, destination) => {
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
    fn is_taken(&self, routes: &[RouteSpec], destination: IpNetwork) -> bool {
        let own = self.inside.link(&self.record.owner.ifname);
        let foreign = self.inside.routes.iter().any(|route| {
            route.destination == destination
                && route.metric == 0
                && own.map(|link| link.index) != Some(route.link)
        });
        let given = |route: &RouteSpec| route.destination == destination;
        foreign || routes.iter().any(given) || self.record.routes.iter().any(given)
    }

    fn mtu(&self, given: Option<u16>, note: &mut dyn FnMut(String)) -> Option<u32> {
        let mtu = given?;
        let has_ipv6 =
            self.record.all_addresses().any(IpNetwork::is_ipv6) || self.record.leasing.asks_v6();
        let why = match u32::from(mtu) {
            _ if mtu < LEAST_MTU => "too small for IPv4",
            wanted if wanted > self.record.mtu => "larger than the link's",
            wanted if has_ipv6 && wanted < LEAST_MTU_OF_IPV6 => "too small for IPv6",
            wanted => return Some(wanted),
        };
        note(format!("its MTU {mtu} is ignored: it is {why}"));
        None
    }

    fn of_v6(&self, given: &Given6, left_out: &mut Vec<String>) -> Result<Lease> {
        let who = "the DHCPv6 server";
        let refuse = |why: &str| Err(nonsense(who, &format!("{}, {why}", given.address)));
        if given.address.is_unicast_link_local() {
            return refuse("a link-local address");
        }
        // DHCPv6 gives no prefix length; only routers do (RFC 8415 section 18.2.10.1).
        let address = IpNetwork::new(IpAddr::V6(given.address), 128)
            .map_err(|error| nonsense(who, &error.to_string()))?;
        check_host_address(address).map_err(|error| nonsense(who, &error.to_string()))?;
        if given.server.is_empty() || given.server.len() > 130 {
            return refuse("with an invalid server id");
        }
        let mut note = |text: String| left_out.push(format!("{who}: {text}"));
        let client = client(self.record);
        Ok(Lease {
            kind: LeaseKind::Dhcp6,
            address,
            server: None,
            client: hex(&[&[0, 4], &client.duid[..]].concat()),
            iaid: Some(client.iaid),
            server_id: Some(hex(&given.server)),
            obtained: now(),
            seconds: given.seconds,
            preferred: Some(given.preferred),
            renew: given.renew,
            rebind: given.rebind,
            routers: Vec::new(),
            default_via: None,
            routes: Vec::new(),
            mtu: None,
            dns: name_servers(given.dns.iter().map(|ip| IpAddr::V6(*ip)), &mut note),
            search: domains(&given.search, &mut note),
            domain: None,
        })
    }

    fn of_router(&self, made: &Made) -> Lease {
        let router = made.router.map(IpAddr::V6);
        Lease {
            kind: LeaseKind::Slaac,
            address: made.ip,
            server: router,
            client: self.record.mac.to_string(),
            iaid: None,
            server_id: None,
            obtained: now(),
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
fn name_servers(all: impl Iterator<Item = IpAddr>, note: &mut dyn FnMut(String)) -> Vec<IpAddr> {
    let (mut good, bad): (Vec<_>, Vec<_>) = all.partition(|ip| {
        let broadcast = matches!(ip, IpAddr::V4(v4) if v4.is_broadcast() || v4.octets()[0] == 0);
        !ip.is_multicast() && !ip.is_unspecified() && !broadcast
    });
    let surplus = good.len().saturating_sub(MOST_NAMES) + bad.len();
    if surplus > 0 {
        note(format!("{surplus} of its name servers are ignored"));
    }
    good.truncate(MOST_NAMES);
    good
}

fn domains(all: &[String], note: &mut dyn FnMut(String)) -> Vec<String> {
    let mut good = Vec::new();
    for text in all {
        let name = text.trim_end_matches(['.', '\0']);
        match name.parse::<DhcpHostname>() {
            Ok(name) if good.len() < MOST_NAMES => good.push(name.to_string()),
            Ok(_) => {}
            Err(_) => note(format!("the domain `{}` is ignored", shown(text))),
        }
    }
    good
}
