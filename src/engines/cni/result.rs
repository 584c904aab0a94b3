//! The result of a CNI plugin's ADD.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::call::{Config, Refused};
use crate::registry::record::AttachmentRecord;

/// The parts of a result that netpipe reads and writes.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Answer {
    interfaces: Vec<Value>,
    pub ips: Vec<Ip>,
    pub routes: Vec<Route>,
    dns: Option<Value>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Ip {
    /// `4` or `6`, up to version 0.4.0.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    version: Option<String>,
    pub address: IpNetwork,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub gateway: Option<std::net::IpAddr>,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    interface: Option<usize>,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Route {
    pub dst: IpNetwork,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub gw: Option<std::net::IpAddr>,
    /// What other plugins say besides, such as its MTU.
    #[serde(flatten)]
    others: Map<String, Value>,
}

impl Route {
    fn new(dst: IpNetwork, gw: Option<std::net::IpAddr>) -> Self {
        let others = Map::new();
        Self { dst, gw, others }
    }
}

impl Ip {
    pub fn new(address: IpNetwork, gateways: &[std::net::IpAddr]) -> Self {
        let mut near = gateways
            .iter()
            .filter(|gateway| address.contains(**gateway));
        Self {
            version: None,
            address,
            gateway: near.next().copied(),
            interface: None,
        }
    }
}

impl Answer {
    /// The result for an attachment in the namespace of that path.
    pub fn of(record: &AttachmentRecord, netns: &str) -> Self {
        let (ifname, mac) = (&record.owner.ifname, record.mac);
        let host = record.host_end().ok();
        let host = host.map(|(name, mac)| json!({ "name": name, "mac": mac }));
        let mut interfaces: Vec<Value> = host.into_iter().collect();
        interfaces.push(json!({ "name": ifname, "mac": mac, "mtu": record.mtu, "sandbox": netns }));
        let own = interfaces.len() - 1;
        let ips = record.own_addresses().into_iter().map(|ip| Ip {
            interface: Some(own),
            ..Ip::new(ip, &record.gateways)
        });
        let defaults = record.gateways.iter().filter_map(|gateway| {
            let whole = if gateway.is_ipv4() {
                "0.0.0.0/0"
            } else {
                "::/0"
            };
            Some(Route::new(whole.parse().ok()?, Some(*gateway)))
        });
        let others = record.routes.iter();
        let others = others.map(|route| Route::new(route.destination, route.via));
        Self {
            interfaces,
            ips: ips.collect(),
            routes: defaults.chain(others).collect(),
            dns: None,
        }
    }

    /// Names the DNS server that the container reaches.
    pub fn answered_by(self, server: Option<IpAddr>) -> Self {
        let dns = server.map(|server| json!({ "nameservers": [server] }));
        Self { dns, ..self }
    }

    /// Adds what another plugin said of the addresses that it gave.
    pub fn add_given(&mut self, given: &Self) {
        for ip in &mut self.ips {
            let mut all = given.ips.iter();
            let same = all.find(|other| other.address == ip.address);
            ip.gateway = ip.gateway.or(same.and_then(|same| same.gateway));
        }
        self.dns = given.dns.clone().or(self.dns.take());
    }

    /// The whole result: that of the plugins before this one with its own.
    pub fn into_json(self, config: &Config) -> Result<Value, Refused> {
        let version = config.version();
        let mut all = Self::before(config)?;
        let others = all.interfaces.len();
        all.interfaces.extend(self.interfaces);
        all.ips.extend(self.ips.into_iter().map(|ip| Ip {
            interface: ip.interface.map(|own| own + others),
            ..ip
        }));
        all.routes.extend(self.routes);
        if version == "0.4.0" {
            for ip in &mut all.ips {
                let family = if ip.address.is_ipv4() { "4" } else { "6" };
                ip.version = Some(family.into());
            }
        }
        if version != "1.1.0" {
            for interface in all.interfaces.iter_mut().filter_map(Value::as_object_mut) {
                interface.remove("mtu");
            }
        }
        let is_told = |dns: &Value| dns.as_object().is_some_and(|dns| !dns.is_empty());
        let mut dns = [config.dns.clone(), self.dns, all.dns]
            .into_iter()
            .flatten();
        let dns = dns.find(is_told);
        Ok(json!({
            "cniVersion": version,
            "interfaces": all.interfaces,
            "ips": all.ips,
            "routes": all.routes,
            "dns": dns.unwrap_or_else(|| json!({})),
        }))
    }

    /// The result of the plugins before this one.
    pub fn before(config: &Config) -> Result<Self, Refused> {
        match &config.prev_result {
            None | Some(Value::Null) => Ok(Self::default()),
            Some(before) => serde_json::from_value(before.clone())
                .map_err(|error| Refused::of_other(6, &format!("`prevResult`: {error}"))),
        }
    }
}
