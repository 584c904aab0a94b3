//! Lists every packet that a party could send to another.

use std::net::{IpAddr, SocketAddr};

use super::groups::{DOCKER_HOST, GROUPS};
use super::party::{Interface, Party, Role, is_ipv6_link_local};
use super::scene::ETCD_ENDPOINTS;
use crate::tenants::sockets::{PROTOCOLS, Protocol};

/// Every party listens here.
pub const PORT: u16 = 7;

/// The etcd's name in the table. It is not a party, because it sends nothing.
pub const ETCD: &str = "etcd";

#[derive(Clone)]
pub struct Target {
    /// The target's name in the table.
    pub word: String,
    /// The index of the party that has the address, or `None` for the etcd.
    pub owner: Option<usize>,
    pub address: SocketAddr,
    /// Whether it must be reached if the table says so. Other addresses only may be.
    pub is_main: bool,
}

pub struct Probe {
    pub sender: usize,
    pub target: Target,
    pub protocol: Protocol,
    /// With an interface, the packet leaves there whatever the routes say.
    pub interface: Option<String>,
}

pub fn list_probes(parties: &[Party]) -> Vec<Probe> {
    let interfaces = Vec::from_iter(parties.iter().map(Party::read_interfaces));
    let targets = list_routed_targets(parties, &interfaces);
    let mut probes = Vec::new();
    for (sender, party) in parties.iter().enumerate() {
        let mut add = |target: &Target, interface: Option<&String>| {
            let is_for_all = is_broadcast(target.address.ip());
            for protocol in PROTOCOLS {
                let is_possible = match protocol {
                    Protocol::Tcp => !is_for_all,
                    Protocol::Udp => target.word != ETCD && !target.word.ends_with(":published"),
                };
                probes.extend(is_possible.then(|| Probe {
                    sender,
                    target: target.clone(),
                    protocol,
                    interface: interface.cloned(),
                }));
            }
        };
        for target in targets.iter().filter(|it| it.owner != Some(sender)) {
            add(target, None);
        }

        let Role::Container { host: number } = party.role else {
            continue;
        };
        let host = find_host(parties, number);
        for interface in &interfaces[sender] {
            for ip in list_on_link_ips(interface, &parties[host], &interfaces[host]) {
                let target = Target {
                    word: parties[host].group.to_owned(),
                    owner: Some(host),
                    address: SocketAddr::new(ip, PORT),
                    is_main: false,
                };
                add(&target, Some(&interface.name));
            }
        }
    }
    probes
}

fn list_routed_targets(parties: &[Party], interfaces: &[Vec<Interface>]) -> Vec<Target> {
    let mut targets = Vec::from_iter(ETCD_ENDPOINTS.map(|endpoint| Target {
        word: ETCD.to_owned(),
        owner: None,
        address: endpoint.parse().unwrap(),
        is_main: true,
    }));
    for (owner, party) in parties.iter().enumerate() {
        let ips = interfaces[owner].iter().flat_map(|it| &it.ips);
        targets.extend(ips.filter(|ip| !is_ipv6_link_local(**ip)).map(|ip| Target {
            word: party.group.to_owned(),
            owner: Some(owner),
            address: SocketAddr::new(*ip, PORT),
            is_main: party.main_ips.contains(ip),
        }));
    }

    for group in GROUPS {
        let Some((_, mapping)) = group.options.iter().find(|(key, _)| *key == "publish") else {
            continue;
        };
        let port = mapping.split(':').next().unwrap().parse().unwrap();
        let host_ips = &parties[find_host(parties, DOCKER_HOST)].main_ips;
        targets.extend(host_ips.iter().map(|ip| Target {
            word: format!("{}:published", group.name),
            owner: parties.iter().position(|it| it.group == group.name),
            address: SocketAddr::new(*ip, port),
            // The host's public addresses are outside `lan`.
            is_main: match ip {
                IpAddr::V4(ip) => ip.is_private(),
                IpAddr::V6(ip) => ip.is_unique_local(),
            },
        }));
    }
    targets
}

/// Broadcasts, and the addresses at which the host might answer on a container's link. Those of other containers'
/// veths are left out, because the unanswered queries would fill the machine's table of neighbours.
fn list_on_link_ips(
    interface: &Interface,
    host: &Party,
    host_interfaces: &[Interface],
) -> Vec<IpAddr> {
    let near = host_interfaces
        .iter()
        .filter(|it| it.peer_index.is_none() || Some(it.index) == interface.peer_index);
    let link_local = near.flat_map(|it| &it.ips).filter(|ip| is_ipv6_link_local(**ip));
    let broadcasts = ["255.255.255.255", "ff02::1"].map(|ip| ip.parse().unwrap());
    // Linux answers ARP for each of its addresses on every interface.
    let lan_ip = host.main_ips[0];
    link_local.copied().chain(broadcasts).chain([lan_ip]).collect()
}

fn is_broadcast(ip: IpAddr) -> bool {
    ip.is_multicast() || ip == IpAddr::from([255; 4])
}

fn find_host(parties: &[Party], number: usize) -> usize {
    let is_host = |party: &Party| party.role == Role::Host { number };
    parties.iter().position(is_host).unwrap()
}
