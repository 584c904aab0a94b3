//! The gateways and routes of a request: whether they fit its addresses and each other.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::address::{check_router, is_gateway_apart};
use super::{Attachment, RouteSpec};
use crate::error::{Error, Result};

/// Whether one of the routes says that a gateway is on the link itself, outside every subnet
/// of it as it may be.
pub fn is_on_link(routes: &[RouteSpec], gateway: IpAddr) -> bool {
    let in_main = routes.iter().filter(|route| route.table.is_none());
    let mut on_link = in_main.filter(|route| route.via.is_none());
    on_link.any(|route| route.destination.contains(gateway))
}

impl Attachment {
    /// The default gateways, those behind `@` first.
    fn all_gateways(&self) -> Vec<IpAddr> {
        let behind = self.static_addresses().filter_map(|one| one.gateway);
        behind.chain(self.gateways.iter().copied()).collect()
    }

    /// Adds the routes by which gateways are reached that are in no subnet of the link.
    pub(super) fn route_to_gateways(&mut self) {
        for gateway in self.all_gateways() {
            let own = || self.static_addresses().map(|address| address.ip);
            let is_near = own().any(|ip| ip.contains(gateway));
            let is_apart = own().any(|ip| is_gateway_apart(ip, gateway));
            if is_apart && !is_near && !is_on_link(&self.routes, gateway) {
                self.routes
                    .push(RouteSpec::new(IpNetwork::from(gateway), None));
            }
        }
    }

    pub(super) fn check_gateways(&self) -> Result<()> {
        let given = self.all_gateways();
        for v4 in [true, false] {
            let mut of_family = given.iter().filter(|gateway| gateway.is_ipv4() == v4);
            if let (Some(first), Some(second)) = (of_family.next(), of_family.next()) {
                return Err(Error::usage(format!(
                    "two default gateways: `{first}` and `{second}`"
                ))
                .hint("give at most one for IPv4 and one for IPv6"));
            }
        }
        for gateway in &self.gateways {
            self.check_reachable(*gateway)?;
        }
        let may_be_told = self.asks_network(true) || self.asks_network(false);
        if self.metric.is_some() && given.is_empty() && !self.default_route && !may_be_told {
            return Err(Error::usage("--metric needs a default route")
                .hint("give --gateway or --default-route, or `--route DST,metric=N`"));
        }
        Ok(())
    }

    fn check_reachable(&self, gateway: IpAddr) -> Result<()> {
        let v4 = gateway.is_ipv4();
        let own = self.static_addresses().filter(|own| own.ip.is_ipv4() == v4);
        let mut reasons = Vec::new();
        for address in own {
            match check_router(address.ip, gateway) {
                Ok(()) => return Ok(()),
                Err(reason) => reasons.push(reason),
            }
        }
        // The subnet may be one that is only going to be chosen or given.
        let is_open = self.wants_auto() || self.asks_network(v4);
        if is_open || is_on_link(&self.routes, gateway) {
            return Ok(());
        }
        Err(reasons.into_iter().next().unwrap_or_else(|| {
            Error::usage(format!("gateway `{gateway}` is in no subnet of this link"))
                .hint("give an address of its subnet as well")
        }))
    }

    /// Refuses a route for packets from the link's own address if it is to have none.
    fn check_source(&self, to: IpNetwork) -> Result<()> {
        let mut own = self.static_addresses();
        if self.wants_auto() || own.any(|own| own.ip.is_ipv4() == to.is_ipv4()) {
            return Ok(());
        }
        Err(Error::usage(format!(
            "the table of route `{to}` needs an address of the same family on the interface"
        ))
        .hint("give an ADDRESS of its family, or leave `table=` out"))
    }

    pub(super) fn check_routes(&self) -> Result<()> {
        for (nth, route) in self.routes.iter().enumerate() {
            let to = route.destination;
            let place = |route: &RouteSpec| (route.destination, route.metric, route.table);
            let mut before = self.routes[..nth].iter();
            if before.any(|other| place(other) == place(route)) {
                return Err(Error::usage(format!("route `{to}` is given twice")));
            }
            if route.table.is_some() {
                self.check_source(to)?;
            } else if route.is_default() {
                return Err(Error::usage(
                    "a default route is given with --gateway or --default-route",
                ));
            }
        }
        Ok(())
    }
}
