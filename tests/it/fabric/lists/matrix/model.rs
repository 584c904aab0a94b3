//! All connections that can be tried, and which of them the manual allows. No I/O, and no code of the product.

use std::net::{IpAddr, Ipv4Addr};

use super::draw::{
    MatrixContainer, MatrixTenant, ModelAccessList, ModelListEntry, NETWORKS, PORTS,
};

const PRIVATE: &str = "10.0.0.0/8 172.16.0.0/12 192.168.0.0/16 100.64.0.0/10 fc00::/7";

/// A network namespace. Containers and hosts are given by their indexes in the tenant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum MatrixNetns {
    Guest(usize),
    Host(usize),
    Outside,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct MatrixConnection {
    pub client: MatrixNetns,
    pub from: IpAddr,
    pub server: MatrixNetns,
    /// The address and port that the client connects to.
    pub to: (IpAddr, u16),
    pub is_udp: bool,
}

/// The model: a container's `out` list filters what leaves the tenant, and its `in` list all that
/// reaches it.
pub fn is_allowed(tenant: &MatrixTenant, it: &MatrixConnection) -> bool {
    let (to, port) = it.to;
    let leaves = |from: &MatrixContainer| {
        let default = tenant.defaults[from.network].outbound.as_ref();
        let list = from.lists.outbound.as_ref().or(default);
        lets(list, &destination(tenant, from.host, to), port, it.is_udp)
    };
    let enters = |to: &MatrixContainer, port| {
        let default = tenant.defaults[to.network].inbound.as_ref();
        let list = to.lists.inbound.as_ref().or(default);
        lets(list, &client(tenant, it, to.host), port, it.is_udp)
    };
    match [it.client, it.server].map(|place| guest(tenant, place)) {
        [Some(_), Some(to)] if PORTS.contains(&port) => enters(to, port),
        [from, to] => from.is_none_or(leaves) && to.is_none_or(|to| enters(to, to.published.1)),
    }
}

/// The list keywords that match one end of a connection, and its address if that can match too.
type Peer = (Vec<String>, Option<IpAddr>);

/// The client of a connection, as a container of this host sees it.
fn client(tenant: &MatrixTenant, it: &MatrixConnection, host: usize) -> Peer {
    let words = |text: &str| Vec::from_iter(text.split(' ').map(String::from));
    match (it.client, guest(tenant, it.client)) {
        (_, Some(from)) if PORTS.contains(&it.to.1) => {
            let (aliases, network) = (from.aliases.join(" "), NETWORKS[from.network]);
            (words(&format!("{} {aliases} net:{network}", from.name)), Some(it.from))
        }
        (_, Some(from)) if from.host == host => (words("internet"), None),
        (_, Some(from)) => outside_client(tenant.hosts[from.host][usize::from(it.from.is_ipv6())]),
        (MatrixNetns::Host(_), _) if it.from.is_loopback() => (words("host"), None),
        (MatrixNetns::Host(_), _) => {
            let (mut words, ip) = outside_client(it.from);
            words.push("host".into());
            (words, ip)
        }
        _ => outside_client(it.from),
    }
}

fn outside_client(ip: IpAddr) -> Peer {
    let is_private = PRIVATE.split(' ').any(|subnet| covers(subnet, ip));
    let word = if is_private { "lan" } else { "internet" };
    (vec![word.into()], Some(ip))
}

/// A destination outside the tenant, as this host sees it. No keyword covers the host's public subnets.
fn destination(tenant: &MatrixTenant, host: usize, ip: IpAddr) -> Peer {
    let [four, six] = tenant.hosts[host];
    let (mut words, address) = outside_client(ip);
    if covers(&format!("{four}/24"), ip) || covers(&format!("{six}/64"), ip) {
        words.retain(|word| word != "internet");
    }
    (words, address)
}

fn guest(tenant: &MatrixTenant, place: MatrixNetns) -> Option<&MatrixContainer> {
    match place {
        MatrixNetns::Guest(nth) => Some(&tenant.guests[nth]),
        _ => None,
    }
}

fn lets(list: Option<&ModelAccessList>, (words, ip): &Peer, port: u16, is_udp: bool) -> bool {
    let is_peer = |peer: &String| {
        peer == "any" || words.contains(peer) || ip.is_some_and(|ip| covers(peer, ip))
    };
    let has_port = |range: &&str| {
        let numbers = Vec::from_iter(range.split(['-', '/']).flat_map(str::parse::<u16>));
        range.ends_with("/udp") == is_udp
            && (numbers[0]..=numbers[numbers.len() - 1]).contains(&port)
    };
    let matches = |it: &ModelListEntry| {
        it.peers.iter().any(is_peer) && (it.ports.is_empty() || it.ports.iter().any(has_port))
    };
    list.is_none_or(|list| list.watch || list.entries.iter().any(matches))
}

/// Whether a list entry is that address, or a subnet that contains it.
fn covers(word: &str, ip: IpAddr) -> bool {
    let (base, prefix) = word.split_once('/').unwrap_or((word, "128"));
    let common = match (base.parse(), ip) {
        (Ok(IpAddr::V4(base)), IpAddr::V4(ip)) if base == ip => 128,
        (Ok(IpAddr::V4(base)), IpAddr::V4(ip)) => (base.to_bits() ^ ip.to_bits()).leading_zeros(),
        (Ok(IpAddr::V6(base)), IpAddr::V6(ip)) => (base.to_bits() ^ ip.to_bits()).leading_zeros(),
        _ => return false,
    };
    common >= prefix.parse().unwrap()
}

/// Each client with each server, in both families and by both protocols.
pub fn list_all_connections(tenant: &MatrixTenant) -> Vec<MatrixConnection> {
    let mut all = Vec::new();
    for (family, is_udp) in [(0, false), (0, true), (1, false), (1, true)] {
        let mut add = |(client, from), server, to| {
            all.push(MatrixConnection { client, from, server, to, is_udp });
        };
        let outside = Vec::from_iter(tenant.router_addresses().iter().map(|ips| ips[family]));
        for (nth, guest) in tenant.guests.iter().enumerate() {
            let (own, ip) = (MatrixNetns::Guest(nth), guest.ips[family]);
            let (host, port) = (tenant.hosts[guest.host][family], guest.published.0);
            for (other, client) in tenant.guests.iter().enumerate().filter(|it| it.0 != nth) {
                for to in [(ip, PORTS[0]), (ip, PORTS[1]), (host, port)] {
                    add((MatrixNetns::Guest(other), client.ips[family]), own, to);
                }
            }
            for far in &outside {
                add((MatrixNetns::Outside, *far), own, (host, port));
                for port in &PORTS {
                    add((own, ip), MatrixNetns::Outside, (*far, *port));
                }
            }
            // The kernel does not forward from ::1.
            let loopback = (family == 0).then_some(Ipv4Addr::LOCALHOST.into());
            for at in [host].into_iter().chain(loopback) {
                add((MatrixNetns::Host(guest.host), at), own, (at, port));
            }
        }
    }
    all
}
