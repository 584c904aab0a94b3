//! A network of Podman (netavark's `Network`), and what it asks for each of its containers.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::builtin_driver_options::{
    self, DriverOptionMap, take_bool_option, take_option_with_one_allowed_value,
    unsupported_option_error,
};
use crate::options::{PluginNetworkOptions, has_attach_point_option};
use netpipe_base::{Error, Result};
use netpipe_containers::networks::TENANT_OPTION;
use netpipe_context::{Context, HostGlobalOptions};
use netpipe_spec::{
    AddressRange, AddressSpec, AttachLinkArgs, AttachLinkOptions, IfName, LinkArg, RouteSpec,
};
use netpipe_tenants::ipam;

/// netpipe's notes among the `ipam_options`, which Podman stores and does not read. Each is a list of
/// addresses: the gateways that the user named, those that netpipe took for granted, those that the
/// host has on the network's bridge, and the DNS servers.
pub(super) const USER_GATEWAYS_KEY: &str = "gateways";
pub(super) const ASSUMED_GATEWAYS_KEY: &str = "assumed_gateways";
pub(super) const BRIDGE_ADDRESSES_KEY: &str = "bridge_addresses";
pub(super) const DNS_SERVERS_KEY: &str = "dns_servers";

/// The least metric of a default route that may lead nowhere. Those of Podman's own networks have 99
/// and 100, and so go first.
const FALLBACK_ROUTE_BASE_METRIC: u32 = 200;

const OUTBOUND_ADDR_HINT: &str =
    "leave it out: netpipe's NAT takes the address of the outgoing interface";

/// Options of Podman's own drivers, each with the one value that netpipe does, and the hint for others.
const FIXED_VALUE_OPTIONS: [(&str, &str, &str); 5] = [
    (
        "bclim",
        "1",
        "leave it out: netpipe's macvlans have the kernel's limit",
    ),
    (
        "isolate",
        "false",
        "leave it out: netpipe adds no firewall rules between networks",
    ),
    ("outbound_addr4", "", OUTBOUND_ADDR_HINT),
    ("outbound_addr6", "", OUTBOUND_ADDR_HINT),
    (
        "vrf",
        "",
        "put a bridge into the VRF yourself, and name it: -o bridge=br0",
    ),
];

#[derive(Debug, Deserialize, Serialize)]
pub(super) struct NetavarkNetwork {
    pub name: String,
    #[serde(default)]
    pub id: String,
    #[serde(default)]
    pub internal: bool,
    #[serde(default)]
    pub ipv6_enabled: bool,
    #[serde(default)]
    pub dns_enabled: bool,
    pub network_dns_servers: Option<Vec<IpAddr>>,
    network_interface: Option<String>,
    pub subnets: Option<Vec<NetavarkSubnet>>,
    routes: Option<Vec<NetavarkRoute>>,
    pub options: Option<DriverOptionMap>,
    pub ipam_options: Option<BTreeMap<String, String>>,
    /// What Podman gets back unchanged.
    #[serde(flatten)]
    rest: BTreeMap<String, Value>,
}

#[derive(Debug, Deserialize, Serialize)]
pub(super) struct NetavarkSubnet {
    pub subnet: IpNetwork,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gateway: Option<IpAddr>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lease_range: Option<LeaseRange>,
}

#[derive(Debug, Deserialize, Serialize)]
pub(super) struct LeaseRange {
    start_ip: Option<IpAddr>,
    end_ip: Option<IpAddr>,
}

#[derive(Debug, Deserialize, Serialize)]
struct NetavarkRoute {
    destination: IpNetwork,
    gateway: Option<IpAddr>,
    metric: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    route_type: Option<String>,
}

/// A network's options, parted into netpipe's and those of Podman's own drivers.
pub(super) struct TranslatedOptions {
    pub all: DriverOptionMap,
    /// The bridge or the parent, as Podman's own drivers are told it.
    pub interface: Option<IfName>,
    /// Whether that bridge is someone else's (`mode=unmanaged`).
    pub is_unmanaged: bool,
    no_default_route: bool,
}

impl NetavarkNetwork {
    pub fn translated_options(&self) -> Result<TranslatedOptions> {
        let mut all = self.options.clone().unwrap_or_default();
        if all.contains_key(TENANT_OPTION) {
            // netavark tells a plugin nothing when a network is removed.
            return Err(Error::usage("a Podman network cannot create a tenant").with_hint(
                "run `netpipe network add NAME --tenant TENANT`, which creates Podman's network too",
            ));
        }
        let bridge = builtin_driver_options::rewrite_as_netpipe_options(&mut all)?;
        for (key, done, hint) in FIXED_VALUE_OPTIONS {
            take_option_with_one_allowed_value(&mut all, key, done, hint)?;
        }
        let mode = all.get("mode").and_then(Value::as_str);
        let is_unmanaged = mode == Some("unmanaged");
        if is_unmanaged || mode == Some("managed") {
            all.remove("mode");
        }
        let named = self.network_interface.as_deref();
        let named = named.filter(|name| !name.is_empty()).map(str::parse);
        Ok(TranslatedOptions {
            no_default_route: take_bool_option(&mut all, "no_default_route")? == Some(true),
            interface: bridge.map(Ok).or(named).transpose()?,
            is_unmanaged,
            all,
        })
    }

    pub fn parse_options(&self) -> Result<PluginNetworkOptions> {
        let TranslatedOptions {
            mut all, interface, ..
        } = self.translated_options()?;
        if let Some(name) = interface.filter(|_| !has_attach_point_option(&all)) {
            all.insert("parent".into(), name.as_str().into());
        }
        PluginNetworkOptions::parse(all)
    }

    pub fn subnets(&self) -> impl Iterator<Item = &NetavarkSubnet> {
        self.subnets.iter().flatten()
    }

    /// Gives a network without subnets those of the registered one that it names, which tell the prefix
    /// length of a container's `--ip`.
    pub fn fill_subnets_from_registry(&mut self, ctx: &Context) -> Result<()> {
        let options = self.parse_options()?;
        let name = match options.link {
            Some(LinkArg::Network(name)) => Some(name),
            _ => options.attach.network,
        };
        if let Some(name) = name.filter(|_| self.subnets().next().is_none()) {
            let known = ipam::get_network_spec_or_fail(ctx, &name)?
                .subnets
                .into_iter();
            let known = known.map(|subnet| NetavarkSubnet {
                subnet,
                gateway: None,
                lease_range: None,
            });
            self.subnets = Some(known.collect());
        }
        Ok(())
    }

    pub fn is_default_route_disabled(&self) -> Result<bool> {
        Ok(self.internal || self.translated_options()?.no_default_route)
    }

    /// The value of `--ipam-driver`, or `netpipe`.
    pub fn ipam_driver(&self) -> Option<&str> {
        Some(self.ipam_options.as_ref()?.get("driver")?.as_str()).filter(|it| !it.is_empty())
    }

    /// The addresses in one of netpipe's notes; none if the network lacks the note.
    pub fn ips_in_ipam_option(&self, key: &str) -> Option<Vec<IpAddr>> {
        let words = self.ipam_options.as_ref()?.get(key)?.split(' ');
        Some(words.filter_map(|word| word.parse().ok()).collect())
    }

    fn has_ip_in_ipam_option(&self, key: &str, ip: IpAddr) -> bool {
        self.ips_in_ipam_option(key)
            .is_some_and(|all| all.contains(&ip))
    }

    /// A subnet's gateway, unless Podman has made it up. Networks of earlier releases do not tell.
    fn effective_gateway(&self, one: &NetavarkSubnet) -> Option<IpAddr> {
        let is_given = |ip: &IpAddr| {
            self.ips_in_ipam_option(USER_GATEWAYS_KEY)
                .is_none_or(|all| all.contains(ip))
        };
        one.gateway
            .filter(|ip| is_given(ip) || self.has_ip_in_ipam_option(ASSUMED_GATEWAYS_KEY, *ip))
    }

    /// The bridge on which the host is the gateway, with its addresses.
    pub fn own_bridge_and_addresses(&self) -> Option<(IfName, Vec<IpNetwork>)> {
        let name = self.options.as_ref()?.get("bridge")?.as_str()?;
        let all = self.ips_in_ipam_option(BRIDGE_ADDRESSES_KEY)?.into_iter();
        let all = all.filter_map(|ip| self.ip_with_subnet_prefix(ip).ok());
        Some((name.parse().ok()?, all.collect()))
    }

    /// The ranges from which free addresses come (`--ip-range`).
    pub fn lease_ranges(&self) -> Vec<AddressRange> {
        let of = |one: &NetavarkSubnet| {
            let range = one.lease_range.as_ref()?;
            Some(AddressRange {
                first: range.start_ip.unwrap_or(one.subnet.network()),
                last: range.end_ip.unwrap_or(one.subnet.broadcast()),
            })
        };
        self.subnets().filter_map(of).collect()
    }

    /// The gateways, which no container gets by chance.
    pub fn gateway_exclusions(&self) -> Vec<AddressRange> {
        let all = self.subnets().filter_map(|one| self.effective_gateway(one));
        all.map(AddressRange::from).collect()
    }

    /// The request for a container with these addresses, and with free ones of the other families.
    pub fn build_attach_args(
        &self,
        ips: &[IpAddr],
        ifname: &IfName,
    ) -> Result<(HostGlobalOptions, AttachLinkArgs)> {
        let lacks =
            |one: &&NetavarkSubnet| ips.iter().all(|ip| ip.is_ipv4() != one.subnet.is_ipv4());
        let free: Vec<_> = self.subnets().filter(lacks).map(|one| one.subnet).collect();
        let fixed = ips.iter().map(|ip| {
            self.ip_with_subnet_prefix(*ip)?
                .to_string()
                .parse::<AddressSpec>()
        });
        let mut addresses: Vec<AddressSpec> = fixed.collect::<Result<_>>()?;
        addresses.extend(match self.ipam_driver() {
            Some("dhcp") => Some(AddressSpec::Dhcp),
            Some("none") => Some(AddressSpec::None),
            _ => (ips.is_empty() || !free.is_empty()).then_some(AddressSpec::Auto),
        });
        let network = self.parse_options()?;
        let hint = "create it with `-o bridge=br0`, or with `network`, `parent` or `ovs`";
        let mut args = network.build_attach_args(addresses, hint)?;
        let is_its =
            |one: &&NetavarkSubnet| lacks(one) || ips.iter().any(|ip| one.subnet.contains(*ip));
        let own = self.subnets().filter(is_its);
        let mut gateways: Vec<_> = own.filter_map(|one| self.effective_gateway(one)).collect();
        gateways.retain(|gateway| !ips.contains(gateway));
        self.add_routes_to_link_config(&mut args.options, gateways, ifname)?;
        args.options.subnets.splice(..0, free);
        Ok((network.host, args))
    }

    /// Adds the routes of the network, and a default route by the first gateway of each family.
    fn add_routes_to_link_config(
        &self,
        options: &mut AttachLinkOptions,
        mut gateways: Vec<IpAddr>,
        ifname: &IfName,
    ) -> Result<()> {
        let is_leased = self.ipam_driver() == Some("dhcp");
        if self.is_default_route_disabled()? {
            if is_leased {
                let why = "`no_default_route` and --internal cannot refuse a DHCP server's router";
                return Err(Error::usage(why).with_hint("pass --subnet, or a high `metric`"));
            }
            gateways.clear();
        }
        for route in self.routes.iter().flatten() {
            let route = route.to_route_spec()?;
            match route.via.filter(|_| route.is_default()) {
                Some(via) => {
                    gateways.insert(0, via);
                    options.metric = route.metric.or(options.metric);
                }
                None => options.routes.push(route),
            }
        }
        let mut has_route = [false; 2];
        gateways.retain(|ip| !std::mem::replace(&mut has_route[usize::from(ip.is_ipv6())], true));
        let is_unsure = |ip: &IpAddr| {
            self.has_ip_in_ipam_option(ASSUMED_GATEWAYS_KEY, *ip)
                || self.has_ip_in_ipam_option(BRIDGE_ADDRESSES_KEY, *ip)
        };
        if options.metric.is_none() && !gateways.is_empty() && gateways.iter().all(is_unsure) {
            // Each of a container's networks needs a metric of its own.
            let nth = ifname
                .as_str()
                .trim_start_matches(|c: char| !c.is_ascii_digit());
            options.metric =
                Some(FALLBACK_ROUTE_BASE_METRIC + u32::from(nth.parse::<u8>().unwrap_or_default()));
        }
        options.gateways.splice(..0, gateways);
        if options.gateways.is_empty() && !options.default_route && !is_leased {
            // It is the metric of a route that this container does not get.
            options.metric = None;
        }
        Ok(())
    }

    fn ip_with_subnet_prefix(&self, ip: IpAddr) -> Result<IpNetwork> {
        let found = self.subnets().find(|one| one.subnet.contains(ip));
        let found = found.and_then(|one| IpNetwork::new(ip, one.subnet.prefix()).ok());
        found.ok_or_else(|| Error::usage(format!("{ip} is in no subnet of the network")))
    }
}

impl NetavarkRoute {
    fn to_route_spec(&self) -> Result<RouteSpec> {
        let kind = self.route_type.as_deref();
        if let Some(kind) = kind.filter(|kind| !["", "unicast"].contains(kind)) {
            return Err(unsupported_option_error(
                "route_type",
                kind,
                "give each --route a gateway",
            ));
        }
        let via = self.gateway.map(|ip| format!(",via={ip}"));
        let metric = self.metric.map(|metric| format!(",metric={metric}"));
        let [via, metric] = [via, metric].map(Option::unwrap_or_default);
        let route = format!("{}{via}{metric}", self.destination).parse::<RouteSpec>();
        route.map_err(|error| error.with_prefix("--route"))
    }
}
