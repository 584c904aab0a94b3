//! The customer's *own router* in a tenant's VLAN, as in `network add acme --default-route=10.0.0.254`.
//!
//! The containers' default route leads through it. The tenant's router keeps an address of its own,
//! the network's gateway, at which it serves DNS and published ports.

use std::net::IpAddr;
use std::str::FromStr;

use ipnetwork::IpNetwork;
use serde::Serialize;

use crate::ip::is_ipv6_link_local;
use crate::topology::parse_yaml_bool;
use crate::{NetworkSpec, parse_ip};
use netpipe_base::{Error, Result};

/// One value of a network's option `--default-route`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum DefaultRouteArg {
    ViaGateway(bool),
    ViaOwnRouter(IpAddr),
}

impl DefaultRouteArg {
    pub(crate) fn default_route_args_of_network(spec: &NetworkSpec) -> Vec<Self> {
        let routers = spec.default_route_via.iter().copied();
        let flag = spec.default_route.then_some(Self::ViaGateway(true));
        routers.map(Self::ViaOwnRouter).chain(flag).collect()
    }

    pub(crate) fn own_router(&self) -> Option<IpAddr> {
        match self {
            Self::ViaGateway(_) => None,
            Self::ViaOwnRouter(ip) => Some(*ip),
        }
    }
}

impl FromStr for DefaultRouteArg {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        match parse_yaml_bool(text) {
            Some(is_set) => Ok(Self::ViaGateway(is_set)),
            None => parse_ip(text).map(Self::ViaOwnRouter).map_err(|error| {
                error.replace_hints("write true, or the address of your own router")
            }),
        }
    }
}

impl NetworkSpec {
    /// Returns the next hop of the default route of a container with this `address`. A container that
    /// is the own router gets the tenant's router, as does a subnet without an own router.
    pub fn default_gateway_for(&self, address: IpNetwork) -> Option<IpAddr> {
        let own_router = crate::network::choose_gateway(&self.default_route_via, address);
        own_router.or_else(|| self.gateway_for(address))
    }

    /// Returns whether a container with these `addresses` gets `ip` as its gateway from the network.
    pub fn is_ip_gateway_for_container_addresses(
        &self,
        ip: IpAddr,
        addresses: &[IpNetwork],
    ) -> bool {
        if self.default_route_via.is_empty() {
            return self.gateways.contains(&ip);
        }
        let mut addresses = addresses.iter();
        addresses.any(|address| self.default_gateway_for(*address) == Some(ip))
    }

    /// Returns the own routers. In a VLAN without a tenant, they are the gateways of `--default-route`.
    pub fn list_customers_own_router_ips(&self) -> &[IpAddr] {
        if self.is_vlan_without_tenant() && self.default_route {
            &self.gateways
        } else {
            &self.default_route_via
        }
    }

    fn is_vlan_without_tenant(&self) -> bool {
        !self.is_managed() && self.bridge.is_some() && self.vlan.is_some()
    }

    /// Returns whether this VLAN gets a tenant in `new`, and stays where it is. No link then changes.
    pub fn is_same_vlan_gaining_tenant(&self, new: &Self) -> bool {
        self.is_vlan_without_tenant()
            && new.tenant.is_some()
            && (&self.bridge, self.vlan) == (&new.bridge, new.vlan)
    }

    /// Lets `--gateway IP --default-route` keep meaning the own router of `recorded`, although the
    /// network has a tenant now. The tenant's router would otherwise take that address.
    pub fn keep_recorded_own_router_as_next_hop(&mut self, recorded: &Self) {
        if self.tenant.is_some() && self.vlan.is_some() && self.default_route {
            let is_own = |ip: &mut IpAddr| recorded.list_customers_own_router_ips().contains(ip);
            self.default_route_via.extend(self.gateways.extract_if(.., is_own));
            self.default_route = self.default_route_via.is_empty();
        }
    }

    /// Completes the merge of the `named` options over the `recorded` ones, whose result is `self`.
    pub(crate) fn merge_own_router_default_route_options(&mut self, named: &Self, recorded: &Self) {
        let former = recorded.list_customers_own_router_ips();
        if self.tenant.is_none() || (former.is_empty() && named.default_route_via.is_empty()) {
            return;
        }

        let subnets = self.subnets.clone();
        let fits = |ip: &IpAddr| {
            let mut subnets = subnets.iter();
            subnets.any(|net| net.contains(*ip) || (net.is_ipv6() && is_ipv6_link_local(*ip)))
        };
        if named.default_route_via.is_empty() {
            let is_kept = |ip: &IpAddr| !named.default_route || named.gateways.contains(ip);
            let kept = former.iter().copied().filter(is_kept).filter(fits);
            self.default_route_via = kept.collect();
        }
        let routers = &self.default_route_via;
        self.default_route &= routers.is_empty();

        // An address passes from the own router to the tenant's only if both options say so.
        self.gateways.retain(|ip| {
            if named.gateways.contains(ip) {
                !(former.contains(ip) && routers.contains(ip))
            } else {
                recorded.is_managed() || !(former.contains(ip) || routers.contains(ip))
            }
        });
        if self.gateways.is_empty() && recorded.is_managed() {
            self.gateways = recorded.gateways.iter().copied().filter(fits).collect();
        }
    }

    /// Checks the own routers' addresses, and refuses the guards that their traffic would bypass.
    pub(crate) fn check_customers_own_router_options(&self) -> Result<()> {
        let Some(router) = self.default_route_via.first() else {
            return Ok(());
        };
        if self.tenant.is_none() || self.bridge.is_none() || self.vlan.is_none() {
            return Err(Error::usage("--default-route takes an address only in a tenant's VLAN")
                .with_hint(format!(
                    "without a tenant, write: --gateway {router} --default-route"
                )));
        }

        let as_gateways = Self {
            subnets: self.subnets.clone(),
            gateways: self.default_route_via.clone(),
            ..Self::default()
        };
        as_gateways.validated().map_err(|error| error.with_prefix("--default-route"))?;
        let mut routers = self.default_route_via.iter();
        if let Some(ip) = routers.find(|ip| self.gateways.contains(ip)) {
            return Err(Error::usage(format!("{ip} is the address of the tenant's router"))
                .with_hint("to route through it, pass --default-route without an address")
                .with_hint("to give that address to your own router, pass another --gateway"));
        }

        let guards = [
            (self.outbound.is_some(), "--out", "--no-out"),
            (self.internal, "--internal", "--no-internal"),
            (self.exit.is_some(), "an exit", "--no-exit"),
        ];
        match guards.into_iter().find(|(is_set, ..)| *is_set) {
            Some((_, guard, removal)) => Err(Error::conflict(format!(
                "{guard} cannot hold while the default route leads through {router}"
            ))
            .with_hint(format!(
                "filter on that router, with {removal}; or route through the tenant's router, \
                 with --default-route without an address"
            ))),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::{Args as _, Command, FromArgMatches as _};

    use crate::{NetworkAddOptions, NetworkSpec, format_as_shell_options};

    const VLAN: &str = "--bridge br0 --vlan 10 --subnet 10.0.0.0/24";
    const GUIDE: &str = "--gateway 10.0.0.254 --default-route";
    const MOVED: &str = "--tenant t --gateway 10.0.0.3 --default-route=10.0.0.254";

    fn parse(options: &str) -> NetworkSpec {
        let command = NetworkAddOptions::augment_args(Command::new("add")).no_binary_name(true);
        let matches = command.get_matches_from(options.split_whitespace());
        let options = NetworkAddOptions::from_arg_matches(&matches).unwrap();
        options.into_request().unwrap().spec
    }

    fn parse_vlan(options: &str) -> NetworkSpec {
        parse(&format!("{VLAN} {options}"))
    }

    #[test]
    fn an_own_router_stays_until_the_default_route_is_named() {
        #[rustfmt::skip]
        let rows = [
            (GUIDE, "--tenant t", "--tenant t --default-route=10.0.0.254"),
            (GUIDE, "--tenant t --gateway 10.0.0.3", MOVED),
            (GUIDE, "--tenant t --gateway 10.0.0.254 --default-route", "--tenant t --default-route=10.0.0.254"),
            (GUIDE, "--tenant t --default-route=10.0.0.9", "--tenant t --default-route=10.0.0.9"),
            (GUIDE, "--tenant t --default-route", "--tenant t --default-route"),
            (GUIDE, "", GUIDE),
            ("--gateway 10.0.0.254", "--tenant t", "--tenant t --gateway 10.0.0.254"),
            ("--gateway 10.0.0.254", "--tenant t --default-route=10.0.0.254", "--tenant t --default-route=10.0.0.254"),
            (MOVED, "", MOVED),
            (MOVED, GUIDE, MOVED),
            (MOVED, "--gateway 10.0.0.254", MOVED),
            (MOVED, "--default-route", "--tenant t --gateway 10.0.0.3 --default-route"),
            (MOVED, "--subnet 10.1.0.0/24", "--tenant t"),
            ("--tenant t --gateway 10.0.0.3 --default-route", "--default-route=10.0.0.254", MOVED),
        ];
        for (recorded, named, expected) in rows {
            let merged = parse(named).with_omitted_options_from_recorded(&parse_vlan(recorded));
            let expected = NetworkSpec { subnets: merged.subnets.clone(), ..parse_vlan(expected) };
            assert_eq!(merged, expected, "`{named}` over `{recorded}`");
        }
    }

    #[test]
    fn every_form_of_the_option_is_printed_as_it_parses() {
        for options in ["", GUIDE, MOVED, "--default-route=10.0.0.254,fe80::1"] {
            let spec = parse_vlan(options);
            let printed = format_as_shell_options(&NetworkAddOptions::from(spec.clone()));
            assert_eq!(parse(&printed.to_string()), spec, "{printed}");
        }
    }

    #[test]
    fn only_the_own_router_itself_routes_through_the_tenants() {
        let spec = parse_vlan(&format!("{MOVED} --subnet fd00::/64 --gateway fd00::1"));
        for (address, gateway) in [
            ("10.0.0.5/24", "10.0.0.254"),
            ("10.0.0.254/24", "10.0.0.3"),
            ("fd00::5/64", "fd00::1"),
        ] {
            let chosen = spec.default_gateway_for(address.parse().unwrap());
            assert_eq!(chosen, gateway.parse().ok());
        }
    }

    #[test]
    fn what_cannot_hold_is_refused() {
        for (options, expected) in [
            ("--default-route=10.0.0.254", "only in a tenant's VLAN"),
            ("--tenant t --default-route=10.1.0.1", "outside the subnets"),
            ("--tenant t --default-route=10.0.0.8,10.0.0.9", "two gateways"),
            ("--tenant t --default-route=10.0.0.1 --gateway 10.0.0.1", "the tenant's router"),
            ("--tenant t --default-route=10.0.0.9 --out none", "--out cannot hold"),
            ("--tenant t --default-route=10.0.0.9 --internal", "--internal cannot hold"),
            ("--tenant t --default-route=10.0.0.9 --exit wg0", "an exit cannot hold"),
        ] {
            let error = parse_vlan(options).validated().unwrap_err().to_string();
            assert!(error.contains(expected), "{options}: {error}");
        }
    }
}
