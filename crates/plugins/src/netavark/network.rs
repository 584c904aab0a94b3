//! A Podman network as netavark passes it, and the arguments of `netpipe attach` that it implies
//! for each container.
//!
//! Gateways need care, because Podman fills one in for every subnet, whether or not a router has
//! that address. So a subnet's gateway has one of three origins:
//! - The user specified it with `--gateway`. It is used.
//! - netpipe assumed it when the network was created. It is used, but its default route gets a high
//!   metric.
//! - Podman invented it later. It is ignored.
//!
//! netpipe remembers the origins in the network's `ipam_options`.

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

/// The key in `ipam_options` that lists the gateways which the user specified. netpipe keeps its
/// own data in `ipam_options`, because Podman stores that map but does not read these keys.
pub(super) const USER_GATEWAYS_KEY: &str = "gateways";
/// The key in `ipam_options` that lists the gateways which netpipe guessed, because the user gave
/// none.
pub(super) const ASSUMED_GATEWAYS_KEY: &str = "assumed_gateways";
/// The key in `ipam_options` that lists the host's addresses on the network's bridge.
pub(super) const BRIDGE_ADDRESSES_KEY: &str = "bridge_addresses";
pub(super) const DNS_SERVERS_KEY: &str = "dns_servers";

/// The lowest metric for a default route whose gateway may lead nowhere: a guessed gateway, or the
/// host on a bridge without NAT. Podman's built-in networks use 99 and 100, and so take precedence.
const FALLBACK_ROUTE_BASE_METRIC: u32 = 200;

const OUTBOUND_ADDR_HINT: &str =
    "omit it: netpipe's NAT uses the address of the outgoing interface";

/// Options of Podman's built-in drivers, each with the only value that netpipe supports and the
/// hint for other values.
const FIXED_VALUE_OPTIONS: [(&str, &str, &str); 5] = [
    ("bclim", "1", "omit it: netpipe's macvlans have the kernel's limit"),
    ("isolate", "false", "omit it: a network without a link option is always isolated"),
    ("outbound_addr4", "", OUTBOUND_ADDR_HINT),
    ("outbound_addr6", "", OUTBOUND_ADDR_HINT),
    ("vrf", "", "put a bridge into the VRF yourself, and specify it: -o bridge=br0"),
];

/// A Podman network in netavark's JSON format. `options` has the user's `-o` options.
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
    /// All other fields, which are returned to Podman unchanged.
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

/// The part of a subnet from which addresses are allocated. A missing end is that of the subnet.
#[derive(Debug, Deserialize, Serialize)]
pub(super) struct LeaseRange {
    start_ip: Option<IpAddr>,
    end_ip: Option<IpAddr>,
}

/// A route from `podman network create --route`.
#[derive(Debug, Deserialize, Serialize)]
struct NetavarkRoute {
    destination: IpNetwork,
    gateway: Option<IpAddr>,
    metric: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    route_type: Option<String>,
}

/// A network's options, with the options of Podman's built-in drivers translated to netpipe's or
/// moved into separate fields.
pub(super) struct TranslatedOptions {
    pub options: DriverOptionMap,
    /// The bridge or parent interface, as named for Podman's built-in drivers.
    pub interface: Option<IfName>,
    /// Whether the bridge exists independently of the network (`mode=unmanaged`).
    pub is_unmanaged: bool,
    no_default_route: bool,
}

impl NetavarkNetwork {
    /// Translates the options of Podman's built-in drivers. Fails on those that netpipe does not
    /// support.
    pub fn translated_options(&self) -> Result<TranslatedOptions> {
        let mut options = self.options.clone().unwrap_or_default();
        if options.contains_key(TENANT_OPTION) {
            // netavark does not notify a plugin when a network is removed, so the tenant could
            // never be cleaned up.
            return Err(Error::usage("a Podman network cannot create a tenant").with_hint(
                "run `netpipe network add NAME --tenant TENANT`, which creates Podman's network \
                 too",
            ));
        }

        let bridge = builtin_driver_options::rewrite_as_netpipe_options(&mut options)?;
        for (key, allowed, hint) in FIXED_VALUE_OPTIONS {
            take_option_with_one_allowed_value(&mut options, key, allowed, hint)?;
        }

        // For Podman's bridge driver, `mode` says who owns the bridge. That is not a mode in
        // netpipe's sense, which selects a kind of macvlan or ipvlan.
        let mode = options.get("mode").and_then(Value::as_str);
        let is_unmanaged = mode == Some("unmanaged");
        if is_unmanaged || mode == Some("managed") {
            options.remove("mode");
        }

        let no_default_route = take_bool_option(&mut options, "no_default_route")? == Some(true);
        let interface = match (bridge, self.network_interface.as_deref()) {
            (Some(bridge), _) => Some(bridge),
            (None, None | Some("")) => None,
            (None, Some(name)) => Some(name.parse()?),
        };
        Ok(TranslatedOptions { options, interface, is_unmanaged, no_default_route })
    }

    pub fn parse_options(&self) -> Result<PluginNetworkOptions> {
        let TranslatedOptions { mut options, interface, .. } = self.translated_options()?;
        if let Some(name) = interface
            && !has_attach_point_option(&options)
        {
            options.insert("parent".into(), name.as_str().into());
        }
        PluginNetworkOptions::parse(options)
    }

    pub fn subnets(&self) -> impl Iterator<Item = &NetavarkSubnet> {
        self.subnets.iter().flatten()
    }

    /// If the Podman network has no subnets, copies the subnets of the netpipe network that it
    /// names. They supply the prefix length for a container's `--ip`.
    pub fn fill_subnets_from_registry(&mut self, ctx: &Context) -> Result<()> {
        let options = self.parse_options()?;
        let name = match options.link {
            Some(LinkArg::Network(name)) => Some(name),
            _ => options.attach.network,
        };
        if self.subnets().next().is_none()
            && let Some(name) = name
        {
            let subnets = ipam::get_network_spec_or_fail(ctx, &name)?
                .subnets
                .into_iter()
                .map(|subnet| NetavarkSubnet { subnet, gateway: None, lease_range: None })
                .collect();
            self.subnets = Some(subnets);
        }
        Ok(())
    }

    /// Returns whether the user wants no default route through this network, by `--internal` or by
    /// the option `no_default_route`.
    pub fn is_default_route_disabled(&self) -> Result<bool> {
        Ok(self.internal || self.translated_options()?.no_default_route)
    }

    /// Returns the IPAM driver. Until the plugin's `create` command has run, that is the value of
    /// `--ipam-driver`, if any. Afterwards it is `dhcp`, `none` or `netpipe`.
    pub fn ipam_driver(&self) -> Option<&str> {
        Some(self.ipam_options.as_ref()?.get("driver")?.as_str())
            .filter(|driver| !driver.is_empty())
    }

    /// Returns the addresses that netpipe stored under `key` in `ipam_options`, or `None` if the
    /// key is missing.
    pub fn ips_in_ipam_option(&self, key: &str) -> Option<Vec<IpAddr>> {
        let words = self.ipam_options.as_ref()?.get(key)?.split(' ');
        Some(words.filter_map(|word| word.parse().ok()).collect())
    }

    fn has_ip_in_ipam_option(&self, key: &str, ip: IpAddr) -> bool {
        self.ips_in_ipam_option(key).is_some_and(|ips| ips.contains(&ip))
    }

    /// Returns a subnet's gateway, or `None` if it has none, or if Podman filled it in without the
    /// user or netpipe having chosen it.
    ///
    /// If the network does not say who chose its gateways, they all count.
    fn effective_gateway(&self, entry: &NetavarkSubnet) -> Option<IpAddr> {
        let gateway = entry.gateway?;
        let Some(user_gateways) = self.ips_in_ipam_option(USER_GATEWAYS_KEY) else {
            return Some(gateway);
        };
        let is_assumed = self.has_ip_in_ipam_option(ASSUMED_GATEWAYS_KEY, gateway);
        (user_gateways.contains(&gateway) || is_assumed).then_some(gateway)
    }

    /// Returns the name of the bridge that netpipe creates for this network, and the host's gateway
    /// addresses on it. Returns `None` if the network has no such bridge.
    pub fn own_bridge_and_addresses(&self) -> Option<(IfName, Vec<IpNetwork>)> {
        let name = self.options.as_ref()?.get("bridge")?.as_str()?;
        let addresses = self
            .ips_in_ipam_option(BRIDGE_ADDRESSES_KEY)?
            .into_iter()
            .filter_map(|ip| self.ip_with_subnet_prefix(ip).ok())
            .collect();
        Some((name.parse().ok()?, addresses))
    }

    pub fn lease_ranges(&self) -> Vec<AddressRange> {
        let lease_range_of = |entry: &NetavarkSubnet| {
            let range = entry.lease_range.as_ref()?;
            Some(AddressRange {
                first: range.start_ip.unwrap_or(entry.subnet.network()),
                last: range.end_ip.unwrap_or(entry.subnet.broadcast()),
            })
        };
        self.subnets().filter_map(lease_range_of).collect()
    }

    pub fn gateway_exclusions(&self) -> Vec<AddressRange> {
        self.subnets()
            .filter_map(|entry| self.effective_gateway(entry))
            .map(AddressRange::from)
            .collect()
    }

    /// Builds the attach arguments for a container with `static_ips`. Also returns the network's
    /// global options.
    ///
    /// An address family without a static address gets one allocated, unless the IPAM driver is
    /// `dhcp` or `none`.
    pub fn build_attach_args(
        &self,
        static_ips: &[IpAddr],
        ifname: &IfName,
    ) -> Result<(HostGlobalOptions, AttachLinkArgs)> {
        let auto_subnets: Vec<_> = self
            .subnets()
            .map(|entry| entry.subnet)
            .filter(|subnet| has_no_ip_of_family(static_ips, *subnet))
            .collect();
        let addresses = self.choose_addresses(static_ips, &auto_subnets)?;

        let network_options = self.parse_options()?;
        let hint = "create it with `-o bridge=br0`, or with `network`, `parent` or `ovs`";
        let mut args = network_options.build_attach_args(addresses, hint)?;
        self.add_routes_to_link_config(
            &mut args.options,
            self.choose_gateways(static_ips),
            ifname,
        )?;
        args.options.subnets.splice(..0, auto_subnets);
        Ok((network_options.host, args))
    }

    fn choose_addresses(
        &self,
        static_ips: &[IpAddr],
        auto_subnets: &[IpNetwork],
    ) -> Result<Vec<AddressSpec>> {
        let mut addresses = Vec::new();
        for ip in static_ips {
            let address = self.ip_with_subnet_prefix(*ip)?;
            addresses.push(address.to_string().parse::<AddressSpec>()?);
        }

        let needs_allocation = static_ips.is_empty() || !auto_subnets.is_empty();
        match self.ipam_driver() {
            Some("dhcp") => addresses.push(AddressSpec::Dhcp),
            Some("none") => addresses.push(AddressSpec::None),
            _ if needs_allocation => addresses.push(AddressSpec::Auto),
            _ => {}
        }
        Ok(addresses)
    }

    /// Returns the gateways of the subnets in which the container gets an address. A container that
    /// has the gateway's address itself does not route through it.
    fn choose_gateways(&self, static_ips: &[IpAddr]) -> Vec<IpAddr> {
        let mut gateways = Vec::new();
        for entry in self.subnets() {
            let gets_address = has_no_ip_of_family(static_ips, entry.subnet)
                || static_ips.iter().any(|ip| entry.subnet.contains(*ip));
            if gets_address
                && let Some(gateway) = self.effective_gateway(entry)
                && !static_ips.contains(&gateway)
            {
                gateways.push(gateway);
            }
        }
        gateways
    }

    /// Adds the network's routes to `options`, and one default route per address family.
    ///
    /// The default route comes from the network's routes if they have one, and otherwise goes via
    /// the family's first address in `gateways`. With `no_default_route` or `--internal`,
    /// `gateways` is ignored.
    fn add_routes_to_link_config(
        &self,
        options: &mut AttachLinkOptions,
        mut gateways: Vec<IpAddr>,
        ifname: &IfName,
    ) -> Result<()> {
        let uses_dhcp = self.ipam_driver() == Some("dhcp");
        if self.is_default_route_disabled()? {
            if uses_dhcp {
                let message =
                    "`no_default_route` and --internal cannot refuse a DHCP server's router";
                return Err(Error::usage(message).with_hint("pass --subnet, or a high `metric`"));
            }
            gateways.clear();
        }

        let mut route_gateways = Vec::new();
        for route in self.routes.iter().flatten() {
            let route = route.to_route_spec()?;
            // A default route via a gateway goes ahead of the subnets' gateways, and so wins in its
            // family.
            if route.is_default()
                && let Some(via) = route.via
            {
                route_gateways.push(via);
                options.metric = route.metric.or(options.metric);
            } else {
                options.routes.push(route);
            }
        }

        gateways.splice(..0, route_gateways.into_iter().rev());
        let gateways = first_of_each_family(gateways);
        // A gateway that may lead nowhere must not take the traffic away from the container's other
        // networks.
        if options.metric.is_none() && self.may_all_gateways_lack_outside_route(&gateways) {
            options.metric = Some(fallback_metric_for_interface(ifname));
        }

        options.gateways.splice(..0, gateways);
        if options.gateways.is_empty() && !options.default_route && !uses_dhcp {
            // Drop the metric, because this container gets no default route to apply it to.
            options.metric = None;
        }
        Ok(())
    }

    /// Returns whether there are gateways, and each is either netpipe's guess or the host's own
    /// address on the network's bridge, where the host does no NAT.
    fn may_all_gateways_lack_outside_route(&self, gateways: &[IpAddr]) -> bool {
        let may_lead_nowhere = |ip: &IpAddr| {
            self.has_ip_in_ipam_option(ASSUMED_GATEWAYS_KEY, *ip)
                || self.has_ip_in_ipam_option(BRIDGE_ADDRESSES_KEY, *ip)
        };
        !gateways.is_empty() && gateways.iter().all(may_lead_nowhere)
    }

    fn ip_with_subnet_prefix(&self, ip: IpAddr) -> Result<IpNetwork> {
        self.subnets()
            .find(|entry| entry.subnet.contains(ip))
            .and_then(|entry| IpNetwork::new(ip, entry.subnet.prefix()).ok())
            .ok_or_else(|| Error::usage(format!("{ip} is outside the subnets of the network")))
    }
}

fn has_no_ip_of_family(ips: &[IpAddr], subnet: IpNetwork) -> bool {
    ips.iter().all(|ip| ip.is_ipv4() != subnet.is_ipv4())
}

fn first_of_each_family(ips: Vec<IpAddr>) -> Vec<IpAddr> {
    let mut firsts: Vec<IpAddr> = Vec::new();
    for ip in ips {
        if firsts.iter().all(|first| first.is_ipv4() != ip.is_ipv4()) {
            firsts.push(ip);
        }
    }
    firsts
}

/// Returns the metric for a default route whose gateway may lead nowhere. It is derived from the
/// interface's number, because each of a container's networks needs a different metric.
fn fallback_metric_for_interface(ifname: &IfName) -> u32 {
    let digits = ifname.as_str().trim_start_matches(|c: char| !c.is_ascii_digit());
    let interface_number: u8 = digits.parse().unwrap_or_default();
    FALLBACK_ROUTE_BASE_METRIC + u32::from(interface_number)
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

        // Build the route's text and parse it, because the parser validates the route.
        let via = self.gateway.map(|ip| format!(",via={ip}"));
        let metric = self.metric.map(|metric| format!(",metric={metric}"));
        let [via, metric] = [via, metric].map(Option::unwrap_or_default);
        let route = format!("{}{via}{metric}", self.destination).parse::<RouteSpec>();
        route.map_err(|error| error.with_prefix("--route"))
    }
}
