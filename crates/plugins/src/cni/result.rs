//! The result of a CNI plugin's ADD.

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
    #[serde(skip_serializing_if = "Vec::is_empty")]
    interfaces: Vec<Value>,
    pub ips: Vec<CniIpConfig>,
    pub routes: Vec<CniRoute>,
    pub dns: Option<Value>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct CniIpConfig {
    /// `4` or `6`, before version 1.0.0.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    version: Option<String>,
    pub address: IpNetwork,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub gateway: Option<IpAddr>,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    interface: Option<usize>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CniRoute {
    pub dst: IpNetwork,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub gw: Option<IpAddr>,
    /// What version 1.1.0 has added, such as its MTU.
    #[serde(flatten)]
    pub others: Map<String, Value>,
}

impl CniRoute {
    pub fn default_via(gateway: IpAddr) -> Self {
        Self {
            dst: default_route_prefix(gateway),
            gw: Some(gateway),
            others: Map::new(),
        }
    }

    fn from_spec(spec: &RouteSpec) -> Self {
        let numbers = [
            // A route without `gw` would be taken for one by the gateway.
            ("scope", spec.via.is_none().then_some(RT_SCOPE_LINK)),
            ("priority", spec.metric),
            ("table", spec.table),
            ("mtu", spec.mtu.map(u32::from)),
            ("advmss", spec.advmss.map(u32::from)),
        ];
        let told =
            |(key, number): (&str, Option<u32>)| Some((key.to_owned(), Value::from(number?)));
        Self {
            dst: spec.destination,
            gw: spec.via,
            others: numbers.into_iter().filter_map(told).collect(),
        }
    }
}

impl CniIpConfig {
    pub fn new(address: IpNetwork, gateway: Option<IpAddr>) -> Self {
        Self {
            version: None,
            address,
            gateway,
            interface: None,
        }
    }
}

impl CniResult {
    /// The result for an attachment in the namespace of that path. A Linux bridge comes first, with its
    /// MAC: the plugin `firewall` takes the first interface for the bridge.
    pub fn from_attachment(record: &AttachmentRecord, netns: &str, bridge: Option<Mac>) -> Self {
        let ifname = &record.owner.ifname;
        let mac = record.mac;
        let bridge = bridge.map(|mac| (&record.link, mac));
        let on_host = bridge.into_iter().chain(record.host_end().ok());
        let on_host = on_host.map(|(name, mac)| json!({ "name": name, "mac": mac }));
        let mut interfaces: Vec<Value> = on_host.collect();
        interfaces.push(json!({ "name": ifname, "mac": mac, "mtu": record.mtu, "sandbox": netns }));
        let own = interfaces.len() - 1;
        let gateways = || record.gateways.iter().copied();
        let ips = record
            .static_and_leased_addresses()
            .into_iter()
            .map(|ip| CniIpConfig {
                interface: Some(own),
                ..CniIpConfig::new(ip, gateways().find(|gateway| ip.contains(*gateway)))
            });
        let defaults = gateways().map(CniRoute::default_via);
        Self {
            interfaces,
            ips: ips.collect(),
            routes: defaults
                .chain(record.routes.iter().map(CniRoute::from_spec))
                .collect(),
            dns: None,
        }
    }

    /// The first gateway of a family.
    pub fn gateway_for_family(&self, v4: bool) -> Option<IpAddr> {
        let mut all = self.ips.iter().filter_map(|ip| ip.gateway);
        all.find(|gateway| gateway.is_ipv4() == v4)
    }

    /// The gateways, each with the prefix length of its address.
    pub fn gateways(&self) -> Vec<IpNetwork> {
        let ips = self.ips.iter();
        let all = ips.filter_map(|ip| IpNetwork::new(ip.gateway?, ip.address.prefix()).ok());
        let mut all: Vec<_> = all.collect();
        all.dedup();
        all
    }

    /// Adds a default route for each family that has a gateway and no such route.
    pub fn add_default_routes(&mut self) {
        for gateway in [
            self.gateway_for_family(true),
            self.gateway_for_family(false),
        ]
        .into_iter()
        .flatten()
        {
            let default = CniRoute::default_via(gateway);
            let is_same =
                |route: &CniRoute| route.dst == default.dst && !route.others.contains_key("table");
            if !self.routes.iter().any(is_same) {
                self.routes.push(default);
            }
        }
    }

    /// Takes the gateways from the addresses, or the subnets, that were given.
    pub fn copy_gateways_from(&mut self, given: &Self) {
        for ip in &mut self.ips {
            let same = given.ips.iter().find(|one| one.address == ip.address);
            let near = same.or_else(|| {
                given
                    .ips
                    .iter()
                    .find(|one| one.address.contains(ip.address.ip()))
            });
            ip.gateway = near.and_then(|near| near.gateway).or(ip.gateway);
        }
    }

    /// What it says of the container's interface of that name.
    pub fn addresses_and_routes_of(&self, ifname: &str) -> CniPrevResult {
        let is_own = |ip: &&CniIpConfig| {
            let interface = ip.interface.and_then(|nth| self.interfaces.get(nth));
            interface.is_some_and(|one| one["name"] == ifname && one["sandbox"].is_string())
        };
        CniPrevResult {
            addresses: self
                .ips
                .iter()
                .filter(is_own)
                .map(|ip| ip.address)
                .collect(),
            routes: self.routes.iter().map(|route| route.dst).collect(),
        }
    }

    /// This result after that of the plugins before it, with the first of these DNS settings that says
    /// something, or else the earlier ones.
    pub fn merged_with_prev_result(
        self,
        before: Option<Self>,
        dns: impl Iterator<Item = Value>,
    ) -> Self {
        // The reference plugins drop the result of `loopback`, and later ones would take `lo` for the
        // bridge and 127.0.0.1 for the container's address.
        let is_loopback =
            |all: &Self| matches!(&all.interfaces[..], [only] if only["name"] == "lo");
        let mut all = before.filter(|all| !is_loopback(all)).unwrap_or_default();
        let others = all.interfaces.len();
        all.interfaces.extend(self.interfaces);
        all.ips.extend(self.ips.into_iter().map(|ip| CniIpConfig {
            interface: ip.interface.map(|own| own + others),
            ..ip
        }));
        all.routes.extend(self.routes);
        let is_told = |dns: &Value| dns.as_object().is_some_and(|dns| !dns.is_empty());
        all.dns = dns.chain(all.dns.take()).find(is_told);
        all
    }

    /// The result in the form of that version.
    pub fn into_json(mut self, version: &str) -> Value {
        for ip in &mut self.ips {
            let family = if ip.address.is_ipv4() { "4" } else { "6" };
            ip.version = version.starts_with("0.").then(|| family.into());
        }
        if version != "1.1.0" {
            for interface in self.interfaces.iter_mut().filter_map(Value::as_object_mut) {
                interface.remove("mtu");
            }
        }
        self.dns.get_or_insert_with(|| json!({}));
        let mut all = json!(self);
        all["cniVersion"] = version.into();
        all
    }

    /// The result of the plugins before this one, or of the whole chain for CHECK.
    pub fn parse_prev_result(config: &CniConfig) -> Result<Option<Self>, CniError> {
        let before = config.prev_result.clone().map(serde_json::from_value);
        let before = before.transpose();
        before.map_err(|error| CniError::from_other_plugin(6, &format!("`prevResult`: {error}")))
    }
}
