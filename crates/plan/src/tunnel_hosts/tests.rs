use std::collections::BTreeSet;

use serde_json::json;

use super::*;
use netpipe_registry::host_endpoints::FabricEndpoint;

fn ip(last: u8) -> IpAddr {
    IpAddr::from([192, 0, 2, last])
}

fn sorted(addresses: impl IntoIterator<Item = IpAddr>) -> BTreeSet<IpAddr> {
    addresses.into_iter().collect()
}

/// The tunnel of `h1`, and the store.
struct Site {
    record: TunnelRecord,
    hosts: BTreeMap<String, HostEndpoints>,
    history: PeerHistory,
}

impl Site {
    fn new(remotes: &[u8]) -> Self {
        let record = json!({
            "version": 1, "host": "h1", "name": "wan", "state": "active", "boot_id": "b",
            "store": "8e71a920", "kind": "gretap", "local": ip(1), "remote": ip(remotes[0]),
            "peers": Vec::from_iter(remotes[1..].iter().map(|last| ip(*last))),
            "id": 7, "ttl": 64, "tos": 0, "mtu": 1450, "bridge": "br0",
        });
        Self {
            record: serde_json::from_value(record).unwrap(),
            hosts: BTreeMap::new(),
            history: PeerHistory::default(),
        }
    }

    fn place(&mut self, host: &str, in_fabric: Option<u8>, tunnel: Option<u8>) {
        let endpoints = self.hosts.entry(host.into()).or_default();
        endpoints.fabric = in_fabric.map(ip).map(|address| FabricEndpoint {
            address,
            local: address,
            interface_addresses: vec![address],
        });
        endpoints.tunnels = Vec::from_iter(tunnel.map(|last| {
            let tunnel =
                json!({"host": host, "name": "wan", "kind": "gretap", "id": 7, "local": ip(last)});
            serde_json::from_value(tunnel).unwrap()
        }));
    }

    fn remove(&mut self, host: &str) {
        let endpoints = self.hosts.get_mut(host).unwrap();
        endpoints.at_removal = endpoints.addresses().collect();
        self.place(host, None, None);
    }

    fn finder(&self) -> TunnelPeerHostLocator<'_> {
        TunnelPeerHostLocator {
            hosts: &self.hosts,
            history: &self.history,
            own_name: "h1",
            own_addresses: &[],
            encap: &self.record.encap,
        }
    }

    fn follow(&mut self) -> BTreeSet<IpAddr> {
        self.record = record_with_current_peer_addresses(
            &self.record,
            &self.finder().find_current_addresses_of_peer_hosts(&self.record),
        );
        self.history.remember(&self.record.hosts);
        sorted(self.record.remotes())
    }

    fn resolve(&self, record: Option<&TunnelRecord>, named: &[u8]) -> BTreeSet<IpAddr> {
        let named = Vec::from_iter(named.iter().map(|last| ip(*last)));
        let peers = self.finder().resolve_peer_addresses_to_hosts(record, &named);
        sorted(peers.iter().filter_map(UserSpecifiedTunnelPeer::peer))
    }
}

#[test]
fn either_record_of_a_host_may_move_first() {
    for (in_fabric, tunnel) in [(9, 2), (2, 9)] {
        let mut site = Site::new(&[2]);
        site.place("h2", Some(2), Some(2));
        site.follow();
        site.place("h2", Some(in_fabric), Some(tunnel));
        for _ in 0..2 {
            assert_eq!(site.follow(), sorted([ip(9)]));
        }
    }
}

#[test]
fn a_peer_stays_while_its_host_has_the_address_or_the_store_has_lost_the_host() {
    let mut site = Site::new(&[2]);
    site.place("h2", Some(2), Some(2));
    site.follow();
    site.place("h2", Some(9), Some(2));
    let fabric = site.hosts.get_mut("h2").unwrap().fabric.as_mut().unwrap();
    fabric.interface_addresses.push(ip(2));
    assert_eq!(site.follow(), sorted([ip(2)]));
    site.hosts.clear();
    assert_eq!(site.follow(), sorted([ip(2)]));
}

#[test]
fn a_removed_hosts_address_needs_a_counterpart_or_a_command() {
    let mut site = Site::new(&[2]);
    site.place("h2", Some(2), None);
    site.remove("h2");
    site.place("h3", Some(2), None);
    assert!(site.follow().is_empty() && site.record.is_waiting_for_absent_hosts());
    assert!(site.record.split_into_record_per_link().is_empty());
    assert!(site.resolve(None, &[2]).is_empty());

    let history = site.history.clone();
    site.history.detach_address_from_past_hosts(ip(2));
    assert_eq!(site.resolve(None, &[2]), sorted([ip(2)]));
    site.history = history;
    site.place("h3", Some(2), Some(2));
    assert_eq!(site.follow(), sorted([ip(2)]));
}

#[test]
fn an_address_that_changed_hands_means_the_host_that_is_not_named_otherwise() {
    let mut site = Site::new(&[2, 3]);
    for [of_h2, of_h3] in [[2, 3], [9, 2]] {
        site.place("h2", None, Some(of_h2));
        site.place("h3", None, Some(of_h3));
        site.follow();
    }
    for named in [[2, 3], [2, 9], [9, 2]] {
        let peers = site.resolve(Some(&site.record), &named);
        assert_eq!(peers, sorted([ip(9), ip(2)]));
    }
}

mod properties {
    use super::*;

    #[test]
    fn the_peers_are_the_present_hosts_and_the_foreign_machine() {
        const FOREIGN: u8 = 99;
        netpipe_fuzz::fuzz_generated(400, &|generator| {
            let mut site = Site::new(&[2, 3, 4, FOREIGN]);
            let (has_fabric, has_tunnels) =
                generator.pick_one(&[(true, true), (true, false), (false, true)]);
            let mut places = BTreeMap::from([("h2", 2), ("h3", 3), ("h4", 4)]);
            for round in 0..8 {
                for (host, last) in &places {
                    site.place(host, has_fabric.then_some(*last), has_tunnels.then_some(*last));
                }
                // A host that is off misses rounds.
                if round == 0 || generator.gen_bool() {
                    let expected = sorted(places.values().chain([&FOREIGN]).map(|last| ip(*last)));
                    if generator.gen_bool() {
                        let located =
                            site.finder().find_current_addresses_of_peer_hosts(&site.record);
                        site.record = without_stale_peers(&site.record, &located);
                        assert!(sorted(site.record.remotes()).is_subset(&expected));
                    }
                    assert_eq!(site.follow(), expected);
                    assert_eq!(site.follow(), expected);
                    for record in [Some(&site.record), None] {
                        assert!(site.resolve(record, &[2, 3, 4, FOREIGN]).is_subset(&expected));
                    }
                }

                let host = generator.pick_one(&["h2", "h3", "h4"]);
                let last = generator.pick_one(&[2, 3, 4, 5, 6]);
                let old = places.remove(host);
                let owner = places.iter_mut().find(|(_, other)| **other == last);
                match (old, owner, generator.gen_bool()) {
                    (Some(_), _, true) => site.remove(host),
                    (None, Some(_), _) => {}
                    (old, owner, _) => {
                        if let Some((old, (_, other))) = old.zip(owner) {
                            *other = old;
                        }
                        places.insert(host, last);
                    }
                }
            }
        });
    }
}
