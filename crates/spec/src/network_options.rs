//! The options of a network, shared by `netpipe network add`, topology files and Compose services.
//!
//! A stored `NetworkSpec` also converts back to options, so that netpipe can print the command that
//! would create it, and describe a difference in the words that the user typed.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::ip::is_ipv6_link_local;
use crate::{
    AccessLists, AddressRange, CarriedBy, DefaultRouteArg, GivenCliOption, IfName, InboundList,
    Mtu, NetworkName, NetworkRequest, NetworkSpec, OutboundList, TenantExitSelector, TenantName,
    VlanIdChoice, collect_given_option_values, define_options, format_as_shell_options, parse_ip,
    parse_subnet,
};
use netpipe_base::{Result, ShellCommand, command};

define_options! {
    #[derive(serde::Serialize)]
    pub struct NetworkAddOptions {
        /// The tenant that owns the network; the tenant's router is the gateway, and connects the
        /// tenant's networks to each other and to external networks
        #[arg(long, value_name = "NAME")]
        tenant: Option<TenantName>,
        /// Block traffic between this tenant network and external networks
        #[arg(long)]
        internal: bool,
        /// Carry broadcast and multicast traffic on a tenant's network, across all hosts of a fabric
        #[arg(long)]
        layer2: bool,
        /// Put the gateway on the bridge, with outbound access (NAT) and published ports
        #[arg(long)]
        nat: bool,
        /// The bridge of the network [default: netpipe0 with --vlan; else none, each container is routed]
        #[arg(long)]
        bridge: Option<IfName>,
        /// Put each container into the LAN of this network card, with a macvlan; requires --subnet
        #[arg(long, value_name = "NIC")]
        parent: Option<IfName>,
        /// Make the network this VLAN, untagged in the containers; `auto` chooses a free VLAN
        #[arg(long, value_name = "N")]
        vlan: Option<VlanIdChoice>,
        /// The path of a tenant's VLAN between hosts: the fabric, or a trunk (your switch or tunnel)
        /// [default: trunk with a --bridge that you have created, else fabric]
        #[arg(long, value_name = "fabric|trunk")]
        carried_by: Option<CarriedBy>,
        /// A subnet in CIDR notation; repeatable, for example for IPv4 and IPv6 [default with --tenant
        /// or --nat: a free subnet]
        #[arg(long = "subnet", value_name = "SUBNET", value_delimiter = ',')]
        subnets: Vec<IpNetwork> = parse_subnet,
        /// Add a free IPv6 subnet; requires --tenant or --nat
        #[arg(long)]
        ipv6: bool,
        /// The gateway of a subnet, which --default-route uses and `auto` never assigns [default with
        /// --tenant or --nat: the first address]; repeatable
        #[arg(long = "gateway", value_name = "IP", value_delimiter = ',')]
        gateways: Vec<IpAddr> = parse_ip,
        /// Give every container a default route through the gateway [default with --tenant or --nat]. In
        /// a tenant's VLAN, =IP names your own router instead; repeatable
        #[arg(long, value_name = "IP", value_delimiter = ',')]
        #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        default_route: Vec<DefaultRouteArg>,
        /// Let containers send only from their own MAC and IP addresses, and never as a router or DHCP
        /// server; requires --bridge
        #[arg(long)]
        port_security: bool,
        /// A range of addresses that `auto` assigns, as FIRST-LAST or a subnet [default: the whole
        /// subnet]; repeatable
        #[arg(long = "range", value_name = "RANGE", value_delimiter = ',')]
        ranges: Vec<AddressRange>,
        /// An address, a range FIRST-LAST or a subnet that `auto` never assigns; repeatable
        #[arg(long = "exclude", value_name = "RANGE", value_delimiter = ',')]
        exclude: Vec<AddressRange>,
        /// The MTU of containers without their own [default: that of the bridge, card or router]
        #[arg(long, value_name = "BYTES")]
        mtu: Option<Mtu>,
        /// A DNS server for containers without their own; with a tenant or NAT, for the names that
        /// netpipe does not know. Repeatable [default: the host's]
        #[arg(long, value_name = "IP", value_delimiter = ',')]
        dns: Vec<IpAddr> = parse_ip,
        /// The default inbound access list: the clients that may connect to containers without their
        /// own list, such as 'proxy' [default: any]
        #[arg(long = "in", value_name = "LIST")]
        inbound: Option<InboundList>,
        /// The default outbound access list: the destinations outside the tenant that containers
        /// without their own list may connect to, such as 'internet' [default: any]
        #[arg(long = "out", value_name = "LIST")]
        outbound: Option<OutboundList>,
        /// The source address or interface for all outbound traffic of the tenant; if the exit is
        /// unavailable, that traffic is blocked. Repeatable for addresses, such as one per address
        /// family or per host
        #[arg(long, value_name = "ADDRESS|LINK")]
        exit: Vec<TenantExitSelector>,
    }
}

impl NetworkAddOptions {
    /// Converts the options into a request, without filling in defaults or validating the request.
    pub fn into_request(self) -> Result<NetworkRequest> {
        let routes = self.default_route.iter();
        let default_route_via = Vec::from_iter(routes.filter_map(DefaultRouteArg::own_router));
        let via_gateway = DefaultRouteArg::ViaGateway(true);
        let spec = NetworkSpec {
            tenant: self.tenant,
            default_route: default_route_via.is_empty()
                && self.default_route.contains(&via_gateway),
            default_route_via,
            port_security: self.port_security,
            bridge: self.bridge,
            vlan: self.vlan.and_then(VlanIdChoice::id),
            carried_by: self.carried_by,
            subnets: self.subnets,
            gateways: self.gateways,
            ranges: self.ranges,
            exclude: self.exclude,
            parent: self.parent,
            mtu: self.mtu,
            dns: self.dns,
            internal: self.internal,
            layer2: self.layer2,
            nat: self.nat,
            inbound: self.inbound,
            outbound: self.outbound,
            exit: TenantExitSelector::merge_all_exit_selectors(self.exit)?,
        };
        Ok(NetworkRequest {
            spec,
            auto_vlan: self.vlan == Some(VlanIdChoice::Auto),
            ipv6: self.ipv6,
            ..NetworkRequest::default()
        })
    }
}

impl From<NetworkSpec> for NetworkAddOptions {
    fn from(spec: NetworkSpec) -> Self {
        Self {
            default_route: DefaultRouteArg::default_route_args_of_network(&spec),
            tenant: spec.tenant,
            internal: spec.internal,
            layer2: spec.layer2,
            nat: spec.nat,
            bridge: spec.bridge,
            carried_by: spec.carried_by,
            subnets: spec.subnets,
            gateways: spec.gateways,
            port_security: spec.port_security,
            ranges: spec.ranges,
            exclude: spec.exclude,
            parent: spec.parent,
            mtu: spec.mtu,
            dns: spec.dns,
            inbound: spec.inbound,
            outbound: spec.outbound,

            vlan: spec.vlan.map(VlanIdChoice::Id),
            exit: Vec::from_iter(spec.exit),
            // Leave `--ipv6` off: any IPv6 subnet that the option allocated is already listed in
            // `subnets`.
            ipv6: false,
        }
    }
}

impl NetworkSpec {
    pub fn format_add_command(&self, name: &NetworkName) -> ShellCommand {
        let options = format_as_shell_options(&NetworkAddOptions::from(self.clone()));
        command!("netpipe network add", name, ..options)
    }

    /// Returns these options, with those of `recorded` that they omit, except for its guards. The
    /// gateways and ranges of a subnet go with that subnet.
    #[must_use]
    pub fn with_omitted_options_from_recorded(&self, recorded: &Self) -> Self {
        let mut merged = Self {
            bridge: self.bridge.clone().or_else(|| recorded.bridge.clone()),
            vlan: self.vlan.or(recorded.vlan),
            carried_by: self.carried_by.or(recorded.carried_by.filter(|_| !self.layer2)),
            tenant: self.tenant.clone().or_else(|| recorded.tenant.clone()),
            layer2: self.layer2 || recorded.layer2,
            nat: self.nat || recorded.nat,
            parent: self.parent.clone().or_else(|| recorded.parent.clone()),
            mtu: self.mtu.or(recorded.mtu),
            default_route: self.default_route || recorded.default_route,
            ..self.clone()
        };
        if self.dns.is_empty() {
            merged.dns.clone_from(&recorded.dns);
        }
        if self.subnets.is_empty() {
            merged.subnets.clone_from(&recorded.subnets);
        }

        let subnets = &merged.subnets;
        let is_in_subnet = |ip: IpAddr| subnets.iter().any(|subnet| subnet.contains(ip));
        let has_ipv6 = subnets.iter().any(IpNetwork::is_ipv6);
        if self.gateways.is_empty() {
            merged.gateways.clone_from(&recorded.gateways);
            merged.gateways.retain(|ip| is_in_subnet(*ip) || (has_ipv6 && is_ipv6_link_local(*ip)));
        }
        for (ranges, recorded_ranges) in
            [(&mut merged.ranges, &recorded.ranges), (&mut merged.exclude, &recorded.exclude)]
        {
            if ranges.is_empty() {
                ranges.clone_from(recorded_ranges);
                ranges.retain(|range| is_in_subnet(range.first) || is_in_subnet(range.last));
            }
        }
        merged.merge_own_router_default_route_options(self, recorded);
        merged.with_normalised_fabric_or_trunk_option()
    }

    /// Takes the `recorded` order for each list that has the same entries, and whose order has no
    /// meaning. That of subnets, ranges, DNS servers and exits is a preference.
    pub fn adopt_recorded_order_of_equal_lists(&mut self, recorded: &Self) {
        fn adopt_recorded_order_if_same_entries<T: Clone + Ord>(list: &mut Vec<T>, recorded: &[T]) {
            if BTreeSet::from_iter(&*list) == BTreeSet::from_iter(recorded) {
                *list = recorded.to_vec();
            }
        }

        adopt_recorded_order_if_same_entries(&mut self.exclude, &recorded.exclude);
        adopt_recorded_order_if_same_entries(&mut self.gateways, &recorded.gateways);
        adopt_recorded_order_if_same_entries(
            &mut self.default_route_via,
            &recorded.default_route_via,
        );
    }

    pub fn describe_differences(&self, desired: &Self) -> Vec<String> {
        let mut differences = Vec::new();
        for (actual_option, desired_option) in self.zip_options_with(desired) {
            if actual_option != desired_option {
                differences.push(format!(
                    "its `{}` is {}, not {}",
                    actual_option.key,
                    actual_option.describe_values(),
                    desired_option.describe_values()
                ));
            }
        }

        let access_lists = self.default_access_lists();
        differences.extend(access_lists.describe_differences(&desired.default_access_lists()));
        differences
    }

    /// Pairs each option of this network with the matching option of `other`. The access list
    /// options are left empty.
    fn zip_options_with(
        &self,
        other: &Self,
    ) -> impl Iterator<Item = (GivenCliOption, GivenCliOption)> {
        let list_options = |spec: &Self| {
            let without_lists = spec.with_access_lists(AccessLists::default());
            collect_given_option_values(&NetworkAddOptions::from(without_lists))
        };
        list_options(self).into_iter().zip(list_options(other))
    }
}
