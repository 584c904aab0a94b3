//! A network of Podman (netavark's `Network`), and what it asks for each of its containers.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::builtin::{self, Map, only, take_switch, undone};
use crate::options::{NetworkOptions, names_link};
use netpipe_base::{Error, Result};
use netpipe_containers::networks::TENANT;
use netpipe_context::{Context, HostOptions};
use netpipe_spec::{AddressRange, AddressSpec, AttachArgs, IfName, LinkArg, LinkConfig, RouteSpec};
use netpipe_tenants::ipam;

/// netpipe's notes among the `ipam_options`, which Podman stores and does not read. Each is a list of
/// addresses: the gateways that the user named, those that netpipe took for granted, those that the
/// host has on the network's bridge, and the DNS servers.
pub(super) const GIVEN: &str = "gateways";
pub(super) const ASSUMED: &str = "assumed_gateways";
pub(super) const ON_HOST: &str = "bridge_addresses";
pub(super) const SERVERS: &str = "dns_servers";

/// The least metric of a default route that may lead nowhere. Those of Podman's own networks have 99
/// and 100, and so go first.
const LAST_RESORT: u32 = 200;

const SOURCE: &str = "leave it out: netpipe's NAT takes the address of the outgoing interface";

/// Options of Podman's own drivers, each with the one value that netpipe does, and the hint for others.
const ONLY: [(&str, &str, &str); 5] = [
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
    ("outbound_addr4", "", SOURCE),
    ("outbound_addr6", "", SOURCE),
    (
        "vrf",
        "",
        "put a bridge into the VRF yourself, and name it: -o bridge=br0",
    ),
];

#[derive(Debug, Deserialize, Serialize)]
pub(super) struct Network {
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
    pub subnets: Option<Vec<Subnet>>,
    routes: Option<Vec<Route>>,
    pub options: Option<Map>,
    pub ipam_options: Option<BTreeMap<String, String>>,
    /// What Podman gets back unchanged.
    #[serde(flatten)]
    rest: BTreeMap<String, Value>,
}

#[derive(Debug, Deserialize, Serialize)]
pub(super) struct Subnet {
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
struct Route {
    destination: IpNetwork,
    gateway: Option<IpAddr>,
    metric: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    route_type: Option<String>,
}

/// A network's options, parted into netpipe's and those of Podman's own drivers.
pub(super) struct Translated {
    pub all: Map,
    /// The bridge or the parent, as Podman's own drivers are told it.
    pub interface: Option<IfName>,
    /// Whether that bridge is someone else's (`mode=unmanaged`).
    pub is_unmanaged: bool,
    no_default_route: bool,
}

impl Network {
    pub fn translated(&self) -> Result<Translated> {
        let mut all = self.options.clone().unwrap_or_default();
        if all.contains_key(TENANT) {
            // netavark tells a plugin nothing when a network is removed.
            return Err(Error::usage("a Podman network cannot create a tenant").hint(
                "run `netpipe network add NAME --tenant TENANT`, which creates Podman's network too",
            ));
        }
        let bridge = builtin::translate(&mut all)?;
        for (key, done, hint) in ONLY {
            only(&mut all, key, done, hint)?;
        }
        let mode = all.get("mode").and_then(Value::as_str);
        let is_unmanaged = mode == Some("unmanaged");
        if is_unmanaged || mode == Some("managed") {
            all.remove("mode");
        }
        let named = self.network_interface.as_deref();
        let named = named.filter(|name| !name.is_empty()).map(str::parse);
        Ok(Translated {
            no_default_route: take_switch(&mut all, "no_default_route")? == Some(true),
            interface: bridge.map(Ok).or(named).transpose()?,
            is_unmanaged,
            all,
        })
    }

    pub fn options(&self) -> Result<NetworkOptions> {
        let Translated {
            mut all, interface, ..
        } = self.translated()?;
        if let Some(name) = interface.filter(|_| !names_link(&all)) {
            all.insert("parent".into(), name.as_str().into());
        }
        NetworkOptions::of(all)
    }

    pub fn subnets(&self) -> impl Iterator<Item = &Subnet> {
        self.subnets.iter().flatten()
    }

    /// Gives a network without subnets those of the registered one that it names, which tell the prefix
    /// length of a container's `--ip`.
    pub fn learn_subnets(&mut self, ctx: &Context) -> Result<()> {
        let options = self.options()?;
        let name = match options.link {
            Some(LinkArg::Network(name)) => Some(name),
            _ => options.attach.network,
        };
        if let Some(name) = name.filter(|_| self.subnets().next().is_none()) {
            let known = ipam::network(ctx, &name)?.subnets.into_iter();
            let known = known.map(|subnet| Subnet {
                subnet,
                gateway: None,
                lease_range: None,
            });
            self.subnets = Some(known.collect());
        }
        Ok(())
    }

    pub fn refuses_default_route(&self) -> Result<bool> {
        Ok(self.internal || self.translated()?.no_default_route)
    }

    /// The value of `--ipam-driver`, or `netpipe`.
    pub fn driver(&self) -> Option<&str> {
        Some(self.ipam_options.as_ref()?.get("driver")?.as_str()).filter(|it| !it.is_empty())
    }

    /// The addresses in one of netpipe's notes; none if the network lacks the note.
    pub fn noted(&self, key: &str) -> Option<Vec<IpAddr>> {
        let words = self.ipam_options.as_ref()?.get(key)?.split(' ');
        Some(words.filter_map(|word| word.parse().ok()).collect())
    }

    fn is_noted(&self, key: &str, ip: IpAddr) -> bool {
        self.noted(key).is_some_and(|all| all.contains(&ip))
    }

    /// A subnet's gateway, unless Podman has made it up. Networks of earlier releases do not tell.
    fn gateway(&self, one: &Subnet) -> Option<IpAddr> {
        let is_given = |ip: &IpAddr| self.noted(GIVEN).is_none_or(|all| all.contains(ip));
        one.gateway
            .filter(|ip| is_given(ip) || self.is_noted(ASSUMED, *ip))
    }

    /// The bridge on which the host is the gateway, with its addresses.
    pub fn own_bridge(&self) -> Option<(IfName, Vec<IpNetwork>)> {
        let name = self.options.as_ref()?.get("bridge")?.as_str()?;
        let all = self.noted(ON_HOST)?.into_iter();
        let all = all.filter_map(|ip| self.in_subnet(ip).ok());
        Some((name.parse().ok()?, all.collect()))
    }

    /// The ranges from which free addresses come (`--ip-range`).
    pub fn ranges(&self) -> Vec<AddressRange> {
        let of = |one: &Subnet| {
            let range = one.lease_range.as_ref()?;
            Some(AddressRange {
                first: range.start_ip.unwrap_or(one.subnet.network()),
                last: range.end_ip.unwrap_or(one.subnet.broadcast()),
            })
        };
        self.subnets().filter_map(of).collect()
    }

    /// The gateways, which no container gets by chance.
    pub fn excluded(&self) -> Vec<AddressRange> {
        let all = self.subnets().filter_map(|one| self.gateway(one));
        all.map(AddressRange::from).collect()
    }

    /// The request for a container with these addresses, and with free ones of the other families.
    pub fn args(&self, ips: &[IpAddr], ifname: &IfName) -> Result<(HostOptions, AttachArgs)> {
        let lacks = |one: &&Subnet| ips.iter().all(|ip| ip.is_ipv4() != one.subnet.is_ipv4());
        let free: Vec<_> = self.subnets().filter(lacks).map(|one| one.subnet).collect();
        let fixed = ips
            .iter()
            .map(|ip| self.in_subnet(*ip)?.to_string().parse::<AddressSpec>());
        let mut addresses: Vec<AddressSpec> = fixed.collect::<Result<_>>()?;
        addresses.extend(match self.driver() {
            Some("dhcp") => Some(AddressSpec::Dhcp),
            Some("none") => Some(AddressSpec::None),
            _ => (ips.is_empty() || !free.is_empty()).then_some(AddressSpec::Auto),
        });
        let network = self.options()?;
        let hint = "create it with `-o bridge=br0`, or with `network`, `parent` or `ovs`";
        let mut args = network.args(addresses, hint)?;
        let is_its = |one: &&Subnet| lacks(one) || ips.iter().any(|ip| one.subnet.contains(*ip));
        let own = self.subnets().filter(is_its);
        let mut gateways: Vec<_> = own.filter_map(|one| self.gateway(one)).collect();
        gateways.retain(|gateway| !ips.contains(gateway));
        self.route(&mut args.options, gateways, ifname)?;
        args.options.subnets.splice(..0, free);
        Ok((network.host, args))
    }

    /// Adds the routes of the network, and a default route by the first gateway of each family.
    fn route(
        &self,
        options: &mut LinkConfig,
        mut gateways: Vec<IpAddr>,
        ifname: &IfName,
    ) -> Result<()> {
        let is_leased = self.driver() == Some("dhcp");
        if self.refuses_default_route()? {
            if is_leased {
                let why = "`no_default_route` and --internal cannot refuse a DHCP server's router";
                return Err(Error::usage(why).hint("pass --subnet, or a high `metric`"));
            }
            gateways.clear();
        }
        for route in self.routes.iter().flatten() {
            let route = route.spec()?;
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
        let is_unsure = |ip: &IpAddr| self.is_noted(ASSUMED, *ip) || self.is_noted(ON_HOST, *ip);
        if options.metric.is_none() && !gateways.is_empty() && gateways.iter().all(is_unsure) {
            // Each of a container's networks needs a metric of its own.
            let nth = ifname
                .as_str()
                .trim_start_matches(|c: char| !c.is_ascii_digit());
            options.metric = Some(LAST_RESORT + u32::from(nth.parse::<u8>().unwrap_or_default()));
        }
        options.gateways.splice(..0, gateways);
        if options.gateways.is_empty() && !options.default_route && !is_leased {
            // It is the metric of a route that this container does not get.
            options.metric = None;
        }
        Ok(())
    }

    fn in_subnet(&self, ip: IpAddr) -> Result<IpNetwork> {
        let found = self.subnets().find(|one| one.subnet.contains(ip));
        let found = found.and_then(|one| IpNetwork::new(ip, one.subnet.prefix()).ok());
        found.ok_or_else(|| Error::usage(format!("{ip} is in no subnet of the network")))
    }
}

impl Route {
    fn spec(&self) -> Result<RouteSpec> {
        let kind = self.route_type.as_deref();
        if let Some(kind) = kind.filter(|kind| !["", "unicast"].contains(kind)) {
            return Err(undone("route_type", kind, "give each --route a gateway"));
        }
        let via = self.gateway.map(|ip| format!(",via={ip}"));
        let metric = self.metric.map(|metric| format!(",metric={metric}"));
        let [via, metric] = [via, metric].map(Option::unwrap_or_default);
        let route = format!("{}{via}{metric}", self.destination).parse::<RouteSpec>();
        route.map_err(|error| error.while_doing("--route"))
    }
}
