//! The peers of the hub's WireGuard link, and the way between two hosts that are both behind NAT.
//!
//! WireGuard takes a source address from one peer only, so both hosts must choose the same way. They decide it from
//! the same two records, in which each says which hosts it hears.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use super::{Overlay, names};
use netpipe_registry::fabric::{Hosts, NodeRecord, VtepRecord};
use netpipe_sys::wireguard::Peer;

/// The seconds between the packets by which a host keeps the mappings of NAT and firewalls open.
const KEEPALIVE: u16 = 25;

/// The number of hosts that may relay. Each host behind NAT pings all of them.
const RELAYS: usize = 3;

type Host = (NodeRecord, VtepRecord);

/// Another host, as a peer of the WireGuard link.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WireguardPeer {
    pub settings: Peer,
    /// The source and the destination of a ping that no relay carries.
    pub ping: (IpAddr, IpAddr),
    /// Whether the way to a host behind NAT depends on the answer to that ping.
    pub is_watched: bool,
}

/// The hosts that may relay, in the order of preference. A host that states no port has a release that does not.
pub fn relays(hosts: &Hosts) -> Vec<&Host> {
    let all = hosts.0.values();
    let mut all = Vec::from_iter(all.filter(|(_, vtep)| !vtep.behind_nat && vtep.port.is_some()));
    all.sort_unstable_by_key(|(node, _)| node.number);
    all.truncate(RELAYS);
    all
}

/// Whether neither host can be sure to reach the other, and both know of relays.
fn may_need_relay(one: &VtepRecord, other: &VtepRecord) -> bool {
    [one, other]
        .iter()
        .all(|vtep| vtep.behind_nat && vtep.port.is_some())
}

/// The relay between two hosts; none if they talk directly. Until both hear one, the first is the best guess.
pub fn relay<'h>(one: &Host, other: &Host, relays: &[&'h Host]) -> Option<&'h Host> {
    let hears = |host: &Host, whom: &Host| host.1.hears.contains(&whom.0.number);
    if !may_need_relay(&one.1, &other.1) || hears(one, other) && hears(other, one) {
        return None;
    }
    let heard = relays.iter().find(|it| hears(one, it) && hears(other, it));
    heard.or(relays.first()).copied()
}

/// The other host's address in a LAN that both may be in. Many homes have the same subnet, so it is only a guess.
fn lan_address(own: &VtepRecord, other: &VtepRecord) -> Option<IpAddr> {
    let (ours, theirs) = own.local.zip(other.local)?;
    let is_in = |vtep: &VtepRecord, ip| vtep.subnets.iter().any(|subnet| subnet.contains(ip));
    (ours != theirs && is_in(own, theirs) && is_in(other, ours)).then_some(theirs)
}

impl Overlay {
    /// The peers by their hosts' numbers.
    pub fn wireguard_peers(&self, hosts: &Hosts) -> BTreeMap<u16, WireguardPeer> {
        let own = self.records(hosts);
        let relays = relays(hosts);
        let mut peers = BTreeMap::new();
        let mut ways = Vec::new();
        for host @ (node, vtep) in self.peers(hosts) {
            let Some((key, port)) = vtep.wireguard.zip(vtep.port.or(self.fabric_port)) else {
                continue;
            };
            let in_lan = own.and_then(|(_, own)| lan_address(own, vtep));
            let in_lan = in_lan.filter(|_| vtep.behind_nat);
            let address = in_lan.or((!vtep.behind_nat).then_some(vtep.address));
            // Nobody has opened a port that this host has chosen by itself, and older releases do not know it.
            let begins = self.behind_nat || in_lan.is_some() || self.port != self.fabric_port;
            let is_doubtful = own.is_some_and(|(_, own)| may_need_relay(own, vtep));
            let inner = if is_doubtful {
                names::direct
            } else {
                names::carried
            };
            let is_relay = relays.iter().any(|(it, _)| it.number == node.number);
            let peer = WireguardPeer {
                settings: Peer {
                    key,
                    allowed: BTreeSet::from([inner(node.number).into()]),
                    endpoint: address.map(|ip| SocketAddr::new(ip, port)),
                    keepalive: if begins { KEEPALIVE } else { 0 },
                },
                ping: (inner(self.number), inner(node.number)),
                is_watched: self.behind_nat && (is_relay || is_doubtful && in_lan.is_some()),
            };
            peers.insert(node.number, peer);
            let next = own.and_then(|own| relay(own, host, &relays));
            ways.push((node.number, next.unwrap_or(host).0.number));
        }
        for (to, next) in ways {
            if let Some(peer) = peers.get_mut(&next) {
                peer.settings.allowed.insert(names::carried(to).into());
            }
        }
        peers
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::router::Item;
    use netpipe_spec::{StoreId, Transport};

    /// Hosts 1 and 2 are servers. Hosts 3 and 4 are in one home, and host 5 is in another with the same subnet.
    fn fabric(hears: [&[u16]; 3]) -> Hosts {
        let host = |number: u16| {
            let key = format!("{number:064x}");
            let at_home = number > 2;
            let node = json!({ "version": 1, "number": number, "key": key, "manager": false });
            let vtep = json!({
                "version": 1, "address": format!("192.0.2.{number}"), "mtu": 1500, "wireguard": key,
                "behind_nat": at_home, "leaving": false, "member_fails": false, "port": 51820,
                "subnets": ["192.168.1.0/24"], "local": at_home.then(|| format!("192.168.1.{number}")),
                "hears": if at_home { hears[usize::from(number - 3)] } else { &[] },
            });
            let records = serde_json::from_value(json!([node, vtep])).unwrap();
            (number.to_string(), records)
        };
        Hosts((1..=5).map(host).collect())
    }

    fn overlay(number: u16) -> Overlay {
        Overlay {
            transport: Transport::Wireguard,
            port: Some(51820),
            fabric_port: Some(51820),
            number,
            local: [192, 168, 1, 1].into(),
            behind_nat: number > 2,
            mtu: 1500,
        }
    }

    /// The peer by which one host sends to another, and from which it takes that one's packets.
    fn next(hosts: &Hosts, from: u16, to: u16) -> Option<u16> {
        let mut peers = overlay(from).wireguard_peers(hosts);
        peers.retain(|_, peer| peer.settings.allowed.contains(&names::carried(to).into()));
        assert!(peers.len() <= 1);
        peers.into_keys().next()
    }

    #[test]
    fn hosts_behind_nat_talk_directly_or_through_the_same_relay() {
        let ways = |hears| {
            let hosts = fabric(hears);
            [(3, 4), (4, 3), (3, 5), (5, 3), (3, 2), (2, 3)]
                .map(|(from, to)| next(&hosts, from, to).unwrap())
        };
        assert_eq!(ways([&[], &[], &[]]), [1, 1, 1, 1, 2, 3]);
        assert_eq!(ways([&[1, 2, 4], &[1, 2], &[1, 2]]), [1, 1, 1, 1, 2, 3]);
        assert_eq!(ways([&[1, 2, 4], &[1, 2, 3], &[2]]), [4, 3, 2, 2, 2, 3]);
    }

    #[test]
    fn a_removed_host_is_neither_relayed_nor_a_relay() {
        let mut hosts = fabric([&[1, 2], &[1, 2], &[1, 2]]);
        hosts.0.remove("5");
        assert_eq!([next(&hosts, 3, 5), next(&hosts, 1, 5)], [None, None]);
        hosts.0.remove("1");
        assert_eq!([next(&hosts, 3, 4), next(&hosts, 3, 1)], [Some(2), None]);
    }

    #[test]
    fn a_host_of_an_older_release_keeps_its_peers_and_relays_nothing() {
        let mut hosts = fabric([&[1, 2], &[1, 2], &[1, 2]]);
        for old in ["1", "5"] {
            hosts.0.get_mut(old).unwrap().1.port = None;
        }
        assert_eq!([next(&hosts, 3, 4), next(&hosts, 3, 5)], [Some(2), Some(5)]);
        let first = &overlay(3).wireguard_peers(&hosts)[&1];
        assert_eq!(first.settings.endpoint, "192.0.2.1:51820".parse().ok());
    }

    #[test]
    fn only_a_host_in_a_home_tries_the_lan() {
        let hosts = fabric([&[], &[], &[]]);
        let endpoint = |from, to| overlay(from).wireguard_peers(&hosts)[&to].settings.endpoint;
        assert_eq!(endpoint(3, 4), "192.168.1.4:51820".parse().ok());
        assert_eq!(endpoint(1, 4), None);
    }

    #[test]
    fn the_route_to_a_host_has_the_mtu_of_the_narrowest_on_the_way() {
        let mut hosts = fabric([&[1], &[1], &[1]]);
        hosts.0.get_mut("1").unwrap().1.mtu = 1400;
        let items = overlay(3).hub(&hosts, StoreId::random()).items;
        let mtu = |number| {
            let route = items.iter().find_map(|item| match item {
                Item::Route(route) if route.to.ip() == names::carried(number) => Some(route),
                _ => None,
            });
            route.unwrap().mtu
        };
        assert_eq!([1, 2, 4].map(mtu), [Some(1340), None, Some(1340)]);
    }
}
