//! Checks that the parts of an attach request fit together, without looking at the host.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::{AttachRequest, has_onlink_route_to};
use crate::address::{check_gateway_usable, needs_onlink_gateway_route};
use crate::{AddressSpec, IPV6_MIN_MTU, Mtu, PortMapping, RouteSpec, ServiceName, first_duplicate};
use netpipe_base::{Error, Result};

/// The maximum number of addresses in one request.
///
/// All addresses are reserved in one etcd transaction, which may have 128 operations
/// (`--max-txn-ops`). Three of them write the record of the new interface and the index entries
/// that lead to that record, and one more is left spare.
const MAX_ADDRESSES: usize = 124;

impl AttachRequest {
    /// Checks that the fields are consistent with each other, and adds on-link routes for gateways
    /// outside the link's subnets.
    pub fn validated(mut self) -> Result<Self> {
        self.check_addresses()?;
        self.check_gateways()?;
        self.check_routes()?;
        self.reject_auto_address_with_no_register()?;
        self.check_reserved_option()?;

        let has_ipv6 = self.static_addresses().any(|address| address.ip.is_ipv6());
        self.check_ipv6_minimum_mtu(has_ipv6 || self.wants_ipv6_lease())?;
        self.reject_vlan_filtering_without_vlan()?;
        self.check_dhcp()?;
        self.check_sysctls_distinct()?;
        self.check_nic_options()?;
        self.check_port_security(self.link.kind)?;
        self.check_veth_peer()?;

        PortMapping::validate_list(&self.config.publish)?;
        ServiceName::check_count_and_duplicates(&self.config.services)?;

        self.add_onlink_gateway_routes();
        Ok(self)
    }

    fn reject_auto_address_with_no_register(&self) -> Result<()> {
        if self.wants_auto_address() && self.config.no_register {
            return Err(Error::usage("`auto` needs the registry, which --no-register turns off")
                .with_hint("specify the address itself, or omit --no-register"));
        }
        Ok(())
    }

    fn reject_vlan_filtering_without_vlan(&self) -> Result<()> {
        if self.config.vlan_filtering && self.port_vlan().is_none() {
            return Err(Error::usage("--vlan-filtering requires a port with VLANs")
                .with_hint("pass --vlan or --trunk as well"));
        }
        Ok(())
    }

    fn check_sysctls_distinct(&self) -> Result<()> {
        if let Some(key) = first_duplicate(self.config.sysctls.iter().map(|sysctl| &sysctl.key)) {
            return Err(Error::usage(format!("the sysctl `{key}` is given twice")));
        }
        Ok(())
    }

    fn check_reserved_option(&self) -> Result<()> {
        if !self.config.reserved {
            return Ok(());
        }

        if self.config.no_register {
            return Err(Error::usage("--reserved and --no-register cannot be used together")
                .with_hint("use only one of them"));
        }
        // With `--reserved`, every static address counts as requested, so an empty list means that
        // the request has none.
        if self.ips_allowed_even_if_reserved().is_empty() {
            return Err(Error::usage("--reserved requires a fixed address")
                .with_hint("specify the reserved address, such as 10.0.0.5/24"));
        }
        Ok(())
    }

    fn check_veth_peer(&self) -> Result<()> {
        let Some(peer) = &self.peer else {
            return Ok(());
        };

        if peer.target == self.target {
            return Err(Error::usage(format!(
                "both ends of the veth pair would be in `{}`",
                self.target
            ))
            .with_hint("specify another target after `veth:`"));
        }
        if self.port_vlan().is_some() {
            return Err(Error::usage("a veth pair between two targets has no VLANs")
                .with_hint("omit --vlan and --trunk, or plug both targets into a bridge"));
        }

        // Check the peer's end. The MTU is checked again, because the peer may have an IPv6 address
        // where the target has none.
        self.check_peer_addresses()?;
        let peer_has_ipv6 = self.config.peer_addresses.iter().any(|address| address.ip.is_ipv6());
        self.check_ipv6_minimum_mtu(peer_has_ipv6)?;

        match (&self.config.mac, &self.config.peer_mac) {
            (Some(mac), Some(peer_mac)) if mac == peer_mac => {
                Err(Error::usage(format!("both ends have the MAC {}", mac.0)))
            }
            _ => Ok(()),
        }
    }

    fn check_peer_addresses(&self) -> Result<()> {
        let target_ips: Vec<IpAddr> =
            self.static_addresses().map(|address| address.ip.ip()).collect();
        let mut peer_ips = Vec::new();

        for address in &self.config.peer_addresses {
            if let Some(gateway) = address.gateway {
                return Err(Error::usage(format!(
                    "gateway `{gateway}` is on an address of the other end, which gets no default \
                     route"
                ))
                .with_hint("put the gateway on an ADDRESS of TARGET"));
            }

            let ip = address.ip.ip();
            if target_ips.contains(&ip) {
                return Err(Error::usage(format!("both ends have the address `{ip}`"))
                    .with_hint("give each end an address of its own"));
            }
            if peer_ips.contains(&ip) {
                return Err(Error::usage(format!("address `{ip}` is given twice")));
            }
            peer_ips.push(ip);
        }

        // The addresses of both ends count towards one limit, and `auto` counts as one address.
        let count = target_ips.len() + peer_ips.len() + usize::from(self.wants_auto_address());
        let max_count = MAX_ADDRESSES - 1;
        if count > max_count {
            return Err(Error::usage(format!(
                "{count} addresses are more than the {max_count} that a veth pair can have"
            )));
        }
        Ok(())
    }

    fn check_ipv6_minimum_mtu(&self, has_ipv6: bool) -> Result<()> {
        match self.config.mtu {
            Some(Mtu(mtu)) if has_ipv6 && mtu < IPV6_MIN_MTU => {
                Err(Error::usage("IPv6 needs an MTU of at least 1280 (RFC 8200 section 5)"))
            }
            _ => Ok(()),
        }
    }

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

        // SLAAC is done by the kernel, and netpipe sets `accept_ra` and `autoconf` for it. A
        // `--sysctl` for either key would compete with those settings.
        let uses_slaac = self.addresses.contains(&AddressSpec::Slaac);
        let slaac_sysctl =
            self.config.sysctls.iter().find(|sysctl| {
                sysctl.key.ends_with("/accept_ra") || sysctl.key.ends_with("/autoconf")
            });
        if uses_slaac && let Some(sysctl) = slaac_sysctl {
            return Err(Error::usage(format!("`slaac` sets `{}` itself", sysctl.key))
                .with_hint("use only one of them"));
        }
        Ok(())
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
        if self.config.routes.len() > MAX_OPTION_VALUES
            || self.config.sysctls.len() > MAX_OPTION_VALUES
            || self.config.aliases.len() > MAX_OPTION_VALUES
        {
            return Err(Error::usage(format!(
                "more than {MAX_OPTION_VALUES} routes, sysctls or aliases"
            )));
        }

        if self.addresses.contains(&AddressSpec::None) && self.addresses.len() > 1 {
            return Err(Error::usage("`none` cannot be combined with other addresses"));
        }
        if let Some(ip) = first_duplicate(self.static_addresses().map(|address| address.ip.ip())) {
            return Err(Error::usage(format!("address `{ip}` is given twice")));
        }
        if self.count_addresses_of_kind(AddressSpec::Auto) > 1 {
            return Err(Error::usage("`auto` is given twice")
                .with_hint("one `auto` assigns an address from each of the network's subnets"));
        }
        if !self.config.subnets.is_empty() && !self.wants_auto_address() {
            return Err(Error::usage("--subnet applies only to `auto`, which was not given"));
        }
        Ok(())
    }

    fn count_addresses_of_kind(&self, kind: AddressSpec) -> usize {
        self.addresses.iter().filter(|address| **address == kind).count()
    }

    /// Adds a route that makes the gateway of a /32 or /128 address a direct neighbour.
    ///
    /// `198.51.100.9/32@203.0.113.1` has no subnet that contains its gateway, so the request gets a
    /// route to `203.0.113.1/32`. No route is added if another address or route of the request
    /// already covers the gateway.
    fn add_onlink_gateway_routes(&mut self) {
        for gateway in self.all_gateways() {
            let static_ips = || self.static_addresses().map(|address| address.ip);
            let is_in_subnet = static_ips().any(|ip| ip.contains(gateway));
            let needs_onlink_route = static_ips().any(|ip| needs_onlink_gateway_route(ip, gateway));
            if needs_onlink_route
                && !is_in_subnet
                && !has_onlink_route_to(&self.config.routes, gateway)
            {
                self.config.routes.push(RouteSpec::new(IpNetwork::from(gateway), None));
            }
        }
    }

    fn check_gateways(&self) -> Result<()> {
        let gateways = self.all_gateways();
        check_at_most_one_gateway(&gateways, IpAddr::is_ipv4)?;
        check_at_most_one_gateway(&gateways, IpAddr::is_ipv6)?;

        for gateway in &self.config.gateways {
            self.check_gateway_reachable(*gateway)?;
        }

        let may_get_default_route =
            !gateways.is_empty() || self.config.default_route || self.wants_lease();
        if self.config.metric.is_some() && !may_get_default_route {
            return Err(Error::usage("--metric requires a default route")
                .with_hint("pass --gateway or --default-route, or `--route DST,metric=N`"));
        }
        Ok(())
    }

    /// Checks that `gateway` is reachable from a static address or through an on-link route. Any
    /// gateway passes if `auto`, DHCP or SLAAC will supply a subnet that is not known yet.
    fn check_gateway_reachable(&self, gateway: IpAddr) -> Result<()> {
        let is_ipv4 = gateway.is_ipv4();
        let family_addresses =
            self.static_addresses().filter(|address| address.ip.is_ipv4() == is_ipv4);
        let mut errors = Vec::new();
        for address in family_addresses {
            match check_gateway_usable(address.ip, gateway) {
                Ok(()) => return Ok(()),
                Err(error) => errors.push(error),
            }
        }

        let is_subnet_unknown = self.wants_auto_address() || self.wants_lease_for_family(is_ipv4);
        if is_subnet_unknown || has_onlink_route_to(&self.config.routes, gateway) {
            return Ok(());
        }

        // No address reaches the gateway. The first address's error explains why, and there is no
        // such error if the request has no static address of the gateway's family.
        Err(errors.into_iter().next().unwrap_or_else(|| {
            Error::usage(format!("gateway `{gateway}` is outside the subnets of this link"))
                .with_hint("specify an address of its subnet as well")
        }))
    }

    /// Checks that the link gets a static address of the destination's family, or uses `auto`. A
    /// route in a custom table needs such an address, because it applies only to packets from the
    /// link's own address.
    fn check_table_route_has_source_address(&self, destination: IpNetwork) -> Result<()> {
        let has_static_source =
            self.static_addresses().any(|address| address.ip.is_ipv4() == destination.is_ipv4());
        if self.wants_auto_address() || has_static_source {
            return Ok(());
        }

        Err(Error::usage(format!(
            "the table of route `{destination}` needs an address of the same family on the \
             interface"
        ))
        .with_hint("specify an ADDRESS of its family, or omit `table=`"))
    }

    fn check_routes(&self) -> Result<()> {
        // Two routes to one destination may coexist if they differ in metric or table.
        let route_key = |route: &RouteSpec| (route.destination, route.metric, route.table);

        for (index, route) in self.config.routes.iter().enumerate() {
            let destination = route.destination;
            let is_duplicate = self.config.routes[..index]
                .iter()
                .any(|earlier| route_key(earlier) == route_key(route));
            if is_duplicate {
                return Err(Error::usage(format!("route `{destination}` is given twice")));
            }

            // A route in a custom table may be a default route. In the main table, the default
            // route has options of its own.
            if route.table.is_some() {
                self.check_table_route_has_source_address(destination)?;
            } else if route.is_default() {
                return Err(Error::usage(
                    "specify a default route with --gateway or --default-route",
                )
                .with_hint("the default routes of a link share one --metric, and have no MTU"));
            }
        }
        Ok(())
    }
}

fn check_at_most_one_gateway(gateways: &[IpAddr], is_in_family: fn(&IpAddr) -> bool) -> Result<()> {
    let mut family_gateways = gateways.iter().copied().filter(is_in_family);
    if let (Some(first), Some(second)) = (family_gateways.next(), family_gateways.next()) {
        return Err(Error::usage(format!("two default gateways: `{first}` and `{second}`"))
            .with_hint("specify at most one for IPv4 and one for IPv6"));
    }
    Ok(())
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
            assert!(sample_request(good).validated().is_ok(), "{good:?} was refused");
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
            assert!(sample_request(bad).validated().is_err(), "{bad:?} was accepted");
        }
    }

    #[test]
    fn dhcp_options_need_a_dhcp_address() {
        let mut request = sample_request("10.0.0.5/24");
        request.dhcp_hostname = Some("web".parse().unwrap());
        assert!(request.clone().validated().is_err());

        request.addresses.push("dhcp".parse().unwrap());
        assert!(request.validated().is_ok());
    }

    #[test]
    fn a_gateway_must_be_on_the_link() {
        let mut request = sample_request("10.0.0.5/24");
        request.gateways = vec!["10.1.0.1".parse().unwrap()];
        let error = request.validated().unwrap_err().to_string();
        assert!(error.contains("outside 10.0.0.0/24"), "{error}");
    }

    #[test]
    fn a_gateway_outside_the_subnets_gets_an_onlink_route() {
        let routes = |addresses: &str| sample_request(addresses).validated().unwrap().config.routes;
        let to_gateway = ["203.0.113.1/32".parse().unwrap()];
        assert_eq!(routes("198.51.100.9/32@203.0.113.1"), to_gateway);
        assert_eq!(routes("203.0.113.7/24 198.51.100.9/32@203.0.113.1"), []);
        assert_eq!(routes("fd00::5/128@fe80::1"), []);

        let mut request = sample_request("198.51.100.9/32");
        request.gateways = vec!["203.0.113.1".parse().unwrap()];
        assert_eq!(request.validated().unwrap().config.routes, to_gateway);
    }

    #[test]
    fn a_sysctl_is_given_once() {
        let mut request = sample_request("none");
        let settings = ["net.ipv4.ip_forward=1", "net/ipv4/ip_forward=0"];
        request.sysctls = settings.map(|text| text.parse().unwrap()).into();
        assert!(request.validated().is_err());
    }
}
