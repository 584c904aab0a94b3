//! The JSON with which a CNI plugin answers ADD. netpipe also reads it from an IPAM plugin, and in
//! `prevResult`.
//!
//! The next plugin in the chain sees only what netpipe prints, so netpipe's result is appended to
//! the earlier one.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::call::CniError;
use super::config::CniConfig;
use netpipe_attach::engine_network::CniPrevResult;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{Mac, RouteSpec, default_route_prefix};

/// The scope of a route without a next hop (linux/rtnetlink.h).
pub(super) const RT_SCOPE_LINK: u32 = 253;

/// The parts of a result that netpipe reads and writes.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct CniResult {
    /// The interfaces, kept as raw JSON so that those of other plugins keep their fields.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    interfaces: Vec<Value>,
    pub ips: Vec<CniIpConfig>,
    pub routes: Vec<CniRoute>,
    pub dns: Option<Value>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct CniIpConfig {
    /// The IP version, `4` or `6`. Present only before CNI 1.0.0.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    version: Option<String>,
    pub address: IpNetwork,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub gateway: Option<IpAddr>,
    /// The index in the result's `interfaces` of the interface that has this address.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    interface: Option<usize>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CniRoute {
    pub dst: IpNetwork,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub gw: Option<IpAddr>,
    /// The route attributes that CNI 1.1.0 added, such as `mtu`.
    #[serde(flatten)]
    pub others: Map<String, Value>,
}

impl CniRoute {
    pub fn default_via(gateway: IpAddr) -> Self {
        Self { dst: default_route_prefix(gateway), gw: Some(gateway), others: Map::new() }
    }

    fn from_spec(spec: &RouteSpec) -> Self {
        let attributes = [
            // Without an explicit link scope, a route that has no `gw` would be read as going via
            // the gateway.
            ("scope", spec.via.is_none().then_some(RT_SCOPE_LINK)),
            ("priority", spec.metric),
            ("table", spec.table),
            ("mtu", spec.mtu.map(u32::from)),
            ("advmss", spec.advmss.map(u32::from)),
        ];

        let to_entry =
            |(key, number): (&str, Option<u32>)| Some((key.to_owned(), Value::from(number?)));
        Self {
            dst: spec.destination,
            gw: spec.via,
            others: attributes.into_iter().filter_map(to_entry).collect(),
        }
    }
}

impl CniIpConfig {
    pub fn new(address: IpNetwork, gateway: Option<IpAddr>) -> Self {
        Self { version: None, address, gateway, interface: None }
    }
}

impl CniResult {
    /// Builds the result for the interface that `record` describes, in the namespace at `netns`.
    ///
    /// `bridge_mac` is set if the interface is on a Linux bridge. The bridge is then listed first,
    /// because CNI's `firewall` plugin takes the first interface as the bridge.
    pub fn from_attachment(
        record: &AttachmentRecord,
        netns: &str,
        bridge_mac: Option<Mac>,
    ) -> Self {
        let mut interfaces = Vec::new();
        if let Some(bridge_mac) = bridge_mac {
            interfaces.push(json!({ "name": record.link, "mac": bridge_mac }));
        }
        // A veth pair has an end on the host, which is listed too. Other kinds of link have none.
        if let Ok((host_end_name, host_end_mac)) = record.host_end() {
            interfaces.push(json!({ "name": host_end_name, "mac": host_end_mac }));
        }
        let container_index = interfaces.len();
        let ifname = &record.owner.ifname;
        interfaces.push(
            json!({ "name": ifname, "mac": record.mac, "mtu": record.mtu, "sandbox": netns }),
        );

        let gateways = || record.gateways.iter().copied();
        let ips = record.static_and_leased_addresses().into_iter().map(|ip| CniIpConfig {
            interface: Some(container_index),
            ..CniIpConfig::new(ip, gateways().find(|gateway| ip.contains(*gateway)))
        });
        let default_routes = gateways().map(CniRoute::default_via);

        Self {
            interfaces,
            ips: ips.collect(),
            routes: default_routes.chain(record.routes.iter().map(CniRoute::from_spec)).collect(),
            dns: None,
        }
    }

    pub fn gateway_for_family(&self, is_ipv4: bool) -> Option<IpAddr> {
        self.ips.iter().filter_map(|ip| ip.gateway).find(|gateway| gateway.is_ipv4() == is_ipv4)
    }

    /// Returns the gateways, each with the prefix length of the address that it belongs to.
    pub fn gateways(&self) -> Vec<IpNetwork> {
        let mut gateways: Vec<_> = self
            .ips
            .iter()
            .filter_map(|ip| IpNetwork::new(ip.gateway?, ip.address.prefix()).ok())
            .collect();
        gateways.dedup();
        gateways
    }

    /// Adds a default route via the gateway of each address family. Skips a family that has no
    /// gateway, or that already has a default route without a `table` attribute.
    pub fn add_default_routes(&mut self) {
        for is_ipv4 in [true, false] {
            let Some(gateway) = self.gateway_for_family(is_ipv4) else {
                continue;
            };
            let default_route = CniRoute::default_via(gateway);
            let is_main_default_route = |route: &CniRoute| {
                route.dst == default_route.dst && !route.others.contains_key("table")
            };
            if !self.routes.iter().any(is_main_default_route) {
                self.routes.push(default_route);
            }
        }
    }

    /// Gives each address the gateway that `source` has for it, if there is one.
    ///
    /// An entry of `source` may be a whole subnet, if the address was not yet allocated when
    /// `source` was built.
    pub fn copy_gateways_from(&mut self, source: &Self) {
        for ip in &mut self.ips {
            if let Some(entry) = source.find_ip_config_for_address(ip.address) {
                ip.gateway = entry.gateway.or(ip.gateway);
            }
        }
    }

    fn find_ip_config_for_address(&self, address: IpNetwork) -> Option<&CniIpConfig> {
        if let Some(entry) = self.ips.iter().find(|entry| entry.address == address) {
            return Some(entry);
        }
        self.ips.iter().find(|entry| entry.address.contains(address.ip()))
    }

    /// Returns the addresses of the container interface `ifname`, and the destinations of all
    /// routes. CHECK calls this on `prevResult`, to compare it with the container's state.
    pub fn addresses_and_routes_of(&self, ifname: &str) -> CniPrevResult {
        // In a CNI result, only an interface inside the container has a `sandbox`. The host may
        // have an interface of the same name.
        let is_on_interface = |ip: &&CniIpConfig| {
            let interface = ip.interface.and_then(|index| self.interfaces.get(index));
            interface.is_some_and(|interface| {
                interface["name"] == ifname && interface["sandbox"].is_string()
            })
        };
        CniPrevResult {
            addresses: self.ips.iter().filter(is_on_interface).map(|ip| ip.address).collect(),
            routes: self.routes.iter().map(|route| route.dst).collect(),
        }
    }

    /// Appends this result to the result of the preceding plugins. The DNS settings are the first
    /// non-empty entry of `dns_candidates`, or else those of `prev_result`.
    pub fn merged_with_prev_result(
        self,
        prev_result: Option<Self>,
        dns_candidates: impl Iterator<Item = Value>,
    ) -> Self {
        // Drop the result of the `loopback` plugin. Later plugins would mistake `lo` for the
        // bridge, and 127.0.0.1 for the container's address.
        let is_loopback = |result: &Self| matches!(&result.interfaces[..], [sole_interface] if sole_interface["name"] == "lo");
        let mut merged =
            prev_result.filter(|prev_result| !is_loopback(prev_result)).unwrap_or_default();

        // Addresses refer to interfaces by index, so shift the indexes past the earlier interfaces.
        let index_offset = merged.interfaces.len();
        merged.interfaces.extend(self.interfaces);
        for mut ip in self.ips {
            ip.interface = ip.interface.map(|index| index + index_offset);
            merged.ips.push(ip);
        }
        merged.routes.extend(self.routes);

        let is_non_empty =
            |dns: &Value| dns.as_object().is_some_and(|settings| !settings.is_empty());
        let prev_dns = merged.dns.take();
        merged.dns = dns_candidates.chain(prev_dns).find(is_non_empty);
        merged
    }

    pub fn into_json(mut self, version: &str) -> Value {
        // Only versions before 1.0.0 name an address's family, and only 1.1.0 has an interface's
        // MTU.
        for ip in &mut self.ips {
            let family = if ip.address.is_ipv4() { "4" } else { "6" };
            ip.version = version.starts_with("0.").then(|| family.into());
        }
        if version != "1.1.0" {
            for interface in self.interfaces.iter_mut().filter_map(Value::as_object_mut) {
                interface.remove("mtu");
            }
        }

        // Print `dns` as an empty object rather than as `null`.
        self.dns.get_or_insert_with(|| json!({}));
        let mut result_json = json!(self);
        result_json["cniVersion"] = version.into();
        result_json
    }

    /// Parses `prevResult`: the result of the preceding plugins, or of the whole chain for CHECK.
    /// Returns `None` if the configuration has no such key.
    pub fn parse_prev_result(config: &CniConfig) -> Result<Option<Self>, CniError> {
        config.prev_result.clone().map(serde_json::from_value).transpose().map_err(|error| {
            CniError::from_other_plugin(CniError::DECODE_FAILURE, &format!("`prevResult`: {error}"))
        })
    }
}
