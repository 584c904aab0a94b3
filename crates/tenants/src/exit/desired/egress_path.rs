//! Finds the source address, the link and the routes that an exit stands for on a host.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use netpipe_plan::router::names;
use netpipe_spec::{IfName, TenantExitSelector, escape_and_truncate};
use netpipe_sys::addr::InterfaceAddress;
use netpipe_sys::link::Link;
use netpipe_sys::route::Route;

/// The most routes of a link that are copied. Its gateway gets the packets of the others.
const MAX_COPIED_ROUTES: usize = 64;

/// The facts that exits depend on.
#[derive(Debug, Default)]
pub struct HostRoutingState {
    /// At least the links that exits name, or whose addresses they name.
    pub links: Vec<Link>,
    pub addresses: Vec<InterfaceAddress>,
    /// The routes of all tables except netpipe's, those of the main table first.
    pub routes: Vec<Route>,
    /// The link by which the host itself reaches the internet, for IPv4 and for IPv6.
    pub usual: [Option<u32>; 2],
}

#[derive(Debug, PartialEq, Eq)]
pub struct EgressSourceIpAndLink {
    pub source: IpAddr,
    /// None if the host's own routes choose the link.
    pub bound: Option<EgressLink>,
}

/// The only link by which a tenant's packets may leave.
#[derive(Debug, PartialEq, Eq)]
pub struct EgressLink {
    pub link: IfName,
    pub routes: Vec<Route>,
    /// Whether it is an Ethernet link for which the host knows no router.
    pub lacks_gateway: bool,
    pub has_carrier: bool,
}

/// The reason why an exit cannot be used in a family.
#[derive(Debug, PartialEq, Eq)]
pub enum ExitUnavailable {
    NoLink(IfName),
    Down(String),
    NoAddressOn(IfName),
    /// The exit has no address of the family.
    NotNamed,
    /// The host has none of the exit's addresses of the family.
    NotHeld,
}

impl fmt::Display for ExitUnavailable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoLink(name) => write!(f, "this host has no link `{name}`"),
            Self::Down(name) => write!(f, "`{}` is down", escape_and_truncate(name)),
            Self::NoAddressOn(name) => write!(f, "`{name}` has no address of that family"),
            Self::NotNamed => f.write_str("the exit has no address of that family"),
            Self::NotHeld => {
                f.write_str("this host has none of the exit's addresses of that family")
            }
        }
    }
}

impl HostRoutingState {
    pub(super) fn resolve_egress_path(
        &self,
        exit: &TenantExitSelector,
        ipv6: bool,
    ) -> Result<EgressSourceIpAndLink, ExitUnavailable> {
        match exit {
            TenantExitSelector::Link(name) => self.resolve_link_exit(name, ipv6),
            TenantExitSelector::Addresses(all) => self.resolve_address_exit(all, ipv6),
        }
    }

    /// An address whose duplicate address detection still runs counts, because NAT does not need to bind it.
    fn usable_addresses(&self, ipv6: bool) -> impl DoubleEndedIterator<Item = &InterfaceAddress> {
        let all = self.addresses.iter();
        all.filter(move |it| it.ip.is_ipv6() == ipv6 && !it.link_scope && !it.duplicate)
    }

    fn resolve_link_exit(
        &self,
        name: &IfName,
        ipv6: bool,
    ) -> Result<EgressSourceIpAndLink, ExitUnavailable> {
        let is_named = |link: &&Link| {
            let mut names = link.other_names.iter().chain([&link.name]);
            names.any(|it| it == name.as_str())
        };
        let link = self.links.iter().find(is_named);
        let link = link.ok_or_else(|| ExitUnavailable::NoLink(name.clone()))?;
        if !link.up {
            return Err(ExitUnavailable::Down(link.name.clone()));
        }
        let mut own = self
            .usable_addresses(ipv6)
            .filter(|it| it.link == link.index);
        let is_private = |ip| matches!(ip, IpAddr::V6(ip) if ip.is_unique_local());
        let source = if ipv6 {
            // The kernel lists the newest address first, and the oldest one changes least often.
            own.rev()
                .min_by_key(|it| (it.left.1 == 0, is_private(it.ip.ip())))
        } else {
            own.next()
        };
        let source = source.ok_or_else(|| ExitUnavailable::NoAddressOn(name.clone()))?;
        let bound = self.compute_egress_link_routes(link, ipv6);
        Ok(EgressSourceIpAndLink {
            source: source.ip.ip(),
            bound: Some(bound.ok_or_else(|| ExitUnavailable::NoLink(name.clone()))?),
        })
    }

    /// An address on a second uplink leaves by that link, because the first one's provider would drop it.
    fn resolve_address_exit(
        &self,
        all: &[IpAddr],
        ipv6: bool,
    ) -> Result<EgressSourceIpAndLink, ExitUnavailable> {
        let mut lack = ExitUnavailable::NotNamed;
        for &source in all.iter().filter(|ip| ip.is_ipv6() == ipv6) {
            let holds = |link: &&Link| {
                let mut held = self.usable_addresses(ipv6);
                held.any(|it| it.link == link.index && it.ip.ip() == source)
            };
            let holders = self.links.iter().filter(holds);
            match holders.min_by_key(|link| !link.up) {
                Some(link) if link.up => {
                    let is_second = self.usual[usize::from(ipv6)] != Some(link.index)
                        && self.routes_on_link(link, ipv6).any(Route::is_default);
                    let bound = self
                        .compute_egress_link_routes(link, ipv6)
                        .filter(|_| is_second);
                    return Ok(EgressSourceIpAndLink { source, bound });
                }
                Some(link) => lack = ExitUnavailable::Down(link.name.clone()),
                None if lack == ExitUnavailable::NotNamed => lack = ExitUnavailable::NotHeld,
                None => {}
            }
        }
        Err(lack)
    }

    fn routes_on_link(&self, link: &Link, ipv6: bool) -> impl Iterator<Item = &Route> {
        let index = link.index;
        let all = self.routes.iter();
        all.filter(move |it| it.link == index && it.destination.is_ipv6() == ipv6)
    }

    /// Copies a link's routes, and makes the widest one with a gateway the default route. Returns none for a link
    /// whose name rules cannot have.
    fn compute_egress_link_routes(&self, link: &Link, ipv6: bool) -> Option<EgressLink> {
        let copy = |to, model: Option<&Route>| Route {
            onlink: model.is_some_and(|it| it.onlink),
            ..Route::new(to, model.and_then(|it| it.gateway), link.index, None)
        };
        let leads_on = |it: &&Route| it.is_default() || it.gateway.is_some();
        let widest = self.routes_on_link(link, ipv6).filter(leads_on);
        let widest = widest.min_by_key(|it| it.destination.prefix());
        let is_ethernet = link.hardware == libc::ARPHRD_ETHER;
        let mut routes: Vec<Route> = Vec::new();
        // On a tunnel without gateways, the default route covers all others.
        if is_ethernet || widest.is_some_and(|it| it.gateway.is_some()) {
            let mut own = Vec::from_iter(
                self.routes_on_link(link, ipv6)
                    .filter(|it| !it.is_default()),
            );
            own.sort_by_key(|it| it.gateway.is_some());
            for route in own.into_iter().take(MAX_COPIED_ROUTES) {
                if routes.iter().all(|it| it.destination != route.destination) {
                    routes.push(copy(route.destination, Some(route)));
                }
            }
        }
        let everywhere: IpAddr = if ipv6 {
            Ipv6Addr::UNSPECIFIED.into()
        } else {
            Ipv4Addr::UNSPECIFIED.into()
        };
        routes.push(copy(names::build_ip_network(everywhere, 0), widest));
        Some(EgressLink {
            link: link.name.parse().ok()?,
            routes,
            lacks_gateway: is_ethernet && widest.is_none(),
            has_carrier: link.carrier,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `eth0` is the usual way out, `eth1` has a gateway of its own, `eth2` has none, and `eth3` is down.
    fn sample_host_state() -> HostRoutingState {
        let link = |(index, name): (u32, &str)| Link {
            index,
            name: name.into(),
            up: name != "eth3",
            hardware: u16::from(name != "wg0"),
            ..Link::default()
        };
        let address = |link| InterfaceAddress {
            link,
            ip: format!("10.0.{link}.2/24").parse().unwrap(),
            tentative: false,
            duplicate: false,
            prefix_route: true,
            link_scope: false,
            temporary: false,
            left: (u32::MAX, u32::MAX),
        };
        let route = |(to, via, link): (&str, &str, u32)| {
            Route::new(to.parse().unwrap(), via.parse().ok(), link, None)
        };
        let routes = [
            ("0.0.0.0/0", "10.0.1.1", 1),
            ("10.9.0.0/16", "10.0.2.9", 2),
            ("0.0.0.0/0", "10.0.2.1", 2),
            ("10.0.2.0/24", "", 2),
            ("10.0.5.0/24", "", 5),
        ];
        HostRoutingState {
            links: Vec::from_iter((1..).zip(["eth0", "eth1", "eth2", "eth3", "wg0"]).map(link)),
            addresses: Vec::from_iter((1..=5).map(address)),
            routes: routes.map(route).into(),
            usual: [Some(1), None],
        }
    }

    fn describe_egress_path(exit: &str, ipv6: bool) -> String {
        match sample_host_state().resolve_egress_path(&exit.parse().unwrap(), ipv6) {
            Err(lack) => lack.to_string(),
            Ok(EgressSourceIpAndLink { source, bound }) => {
                bound.map_or(source.to_string(), |bound| {
                    let routes = netpipe_spec::join_with_commas(&bound.routes);
                    let doubt = if bound.lacks_gateway { "?" } else { "" };
                    format!("{source} by {}: {routes}{doubt}", bound.link)
                })
            }
        }
    }

    #[test]
    fn an_exit_has_a_source_and_perhaps_a_link() {
        let second =
            "10.0.2.2 by eth1: 10.0.2.0/24, 10.9.0.0/16 via 10.0.2.9, default via 10.0.2.1";
        for (exit, wanted) in [
            ("192.0.2.1,10.0.4.2,10.0.1.2", "10.0.1.2"),
            ("10.0.3.2", "10.0.3.2"),
            ("10.0.2.2", second),
            ("eth1", second),
            ("eth2", "10.0.3.2 by eth2: default?"),
            ("wg0", "10.0.5.2 by wg0: default"),
            ("wg1", "this host has no link `wg1`"),
            ("eth3", "`eth3` is down"),
            ("10.0.4.2", "`eth3` is down"),
        ] {
            assert_eq!(describe_egress_path(exit, false), wanted);
        }
        assert_eq!(
            describe_egress_path("10.0.1.2", true),
            ExitUnavailable::NotNamed.to_string()
        );
        assert_eq!(
            describe_egress_path("2001:db8::1", true),
            ExitUnavailable::NotHeld.to_string()
        );
        assert!(describe_egress_path("wg0", true).starts_with("`wg0` has no address"));
    }
}
