//! A container, host or other machine, and its addresses as the kernel has them.

use std::net::IpAddr;

use super::groups::GATEWAY_BRIDGE_SUBNET;
use crate::support::{Namespaces, TestCommand};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Container { host: usize },
    Host { number: usize },
    Machine,
}

pub struct Party {
    pub name: String,
    /// The party's name in the table.
    pub group: &'static str,
    pub role: Role,
    pub place: Namespaces,
    /// The addresses at which it must be reached: those that it began with, except Docker's gateways.
    pub main_ips: Vec<IpAddr>,
}

pub struct Interface {
    pub name: String,
    pub index: u64,
    /// The index of its veth peer or parent in another namespace.
    pub peer_index: Option<u64>,
    pub ips: Vec<IpAddr>,
}

impl Party {
    pub fn new(name: &str, group: &'static str, role: Role, place: Namespaces) -> Self {
        let mut party = Self { name: name.to_owned(), group, role, place, main_ips: Vec::new() };
        let mut interfaces = party.read_interfaces();
        interfaces.retain(|it| it.name != "docker0");
        let ips = interfaces.into_iter().flat_map(|it| it.ips);
        party.main_ips = Vec::from_iter(ips.filter(|ip| {
            !is_ipv6_link_local(*ip) && !ip.to_string().starts_with(GATEWAY_BRIDGE_SUBNET)
        }));
        assert!(!party.main_ips.is_empty(), "{name} has no address");
        party
    }

    /// All but the loopback interface.
    pub fn read_interfaces(&self) -> Vec<Interface> {
        let links = TestCommand::new(&self.place, "ip", "-json address show up").run();
        let links = links.status(0).json();
        let links = links.as_array().unwrap().iter();
        let links = links.filter(|link| link["ifname"].is_string() && link["ifname"] != "lo");
        let interfaces = links.map(|link| {
            let addresses = link["addr_info"].as_array().unwrap().iter();
            let ips = addresses.map(|it| it["local"].as_str().unwrap().parse().unwrap());
            Interface {
                name: link["ifname"].as_str().unwrap().to_owned(),
                index: link["ifindex"].as_u64().unwrap(),
                peer_index: link["link_index"].as_u64(),
                ips: ips.collect(),
            }
        });
        interfaces.collect()
    }

    /// All addresses that need no interface to be named.
    pub fn read_global_ips(&self) -> Vec<IpAddr> {
        let ips = self.read_interfaces().into_iter().flat_map(|it| it.ips);
        ips.filter(|ip| !is_ipv6_link_local(*ip)).collect()
    }
}

pub fn is_ipv6_link_local(ip: IpAddr) -> bool {
    matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local())
}
