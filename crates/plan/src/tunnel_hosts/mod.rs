//! Decides which host each peer of a tunnel is, and where that host is now.
//!
//! A host's *counterpart* is its tunnel of the same kind, key and port. Only from the counterpart's
//! local address do packets come, so a peer follows that address, or else the host's fabric address.

mod history;
mod named;

use std::collections::BTreeMap;
use std::net::IpAddr;

pub use history::PeerHistory;
pub use named::UserSpecifiedTunnelPeer;
use netpipe_registry::host_endpoints::{HostEndpoints, TunnelEndpoint};
use netpipe_registry::tunnel::{PeerPath, TunnelRecord};
use netpipe_spec::{TunnelEncapParams, TunnelHost};

/// What is known about the hosts that one tunnel may lead to.
pub struct TunnelPeerHostLocator<'a> {
    /// Empty while no shared store can be read.
    pub hosts: &'a BTreeMap<String, HostEndpoints>,
    pub history: &'a PeerHistory,
    pub own_name: &'a str,
    pub own_addresses: &'a [IpAddr],
    pub encap: &'a TunnelEncapParams,
}

/// A host of a tunnel as it is now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocatedHost {
    /// The address at which the tunnel has the host as its peer.
    pub recorded_peer: Option<IpAddr>,
    pub host: TunnelHost,
}

impl LocatedHost {
    pub fn has_changed(&self) -> bool {
        self.recorded_peer != self.host.peer()
    }

    pub fn old_peer_ip_if_changed(&self) -> Option<IpAddr> {
        self.recorded_peer.filter(|_| self.has_changed())
    }

    pub fn new_peer_ip_if_changed(&self) -> Option<IpAddr> {
        self.host.peer().filter(|_| self.has_changed())
    }
}

impl TunnelPeerHostLocator<'_> {
    /// Locates the record's hosts, and those that its other peers turn out to be.
    pub fn find_current_addresses_of_peer_hosts(&self, record: &TunnelRecord) -> Vec<LocatedHost> {
        let is_recorded = |name: &str| record.hosts.iter().any(|host| host.name == name);
        let mut located = Vec::new();
        for known in &record.hosts {
            let successor = self.find_successor(known);
            let successor = successor.filter(|host| !is_recorded(&host.name));
            located.push(LocatedHost {
                recorded_peer: known.peer(),
                host: successor.unwrap_or_else(|| self.locate(known)),
            });
        }

        for peer in record.remotes().filter(|ip| record.find_host_by_peer_address(*ip).is_none()) {
            located.extend(
                self.identify(peer).map(|host| LocatedHost { recorded_peer: Some(peer), host }),
            );
        }
        located
    }

    /// Returns this host's new fabric address, if the tunnel sends from a lost one.
    pub fn find_moved_local(&self) -> Option<IpAddr> {
        let local = self.encap.local?;
        let moved = self.own_fabric_address()?;
        let follows = self.history.fabric_locals.contains(&local)
            && !self.own_addresses.contains(&local)
            && self.own_addresses.contains(&moved)
            && moved.is_ipv6() == local.is_ipv6();
        follows.then_some(moved)
    }

    pub fn own_fabric_address(&self) -> Option<IpAddr> {
        Some(self.hosts.get(self.own_name)?.fabric.as_ref()?.local)
    }

    /// Returns the host that `address` stands for, as it is now. A host that has left the address comes
    /// before one that has it today, unless that one has a counterpart there.
    fn identify(&self, address: IpAddr) -> Option<TunnelHost> {
        let known = self
            .find_host_with_tunnel_end_at_address(address)
            .or_else(|| self.history.hosts_that_have_had_address(address).next().cloned())
            .or_else(|| self.find_host_that_left_address(address))
            .or_else(|| {
                self.find_unique_matching_peer_host(address, |host| {
                    host.addresses().any(|ip| ip == address)
                })
            })?;
        Some(self.locate(&known))
    }

    /// Returns the host that has left `address`, according to the store alone.
    fn find_host_that_left_address(&self, address: IpAddr) -> Option<TunnelHost> {
        if self.history.named_anew.contains(&address) {
            return None;
        }
        let led_here = |tunnel: &TunnelEndpoint| {
            let mut remotes = tunnel.remote.iter().chain(&tunnel.peers);
            tunnel.chosen_local == Some(address) && remotes.any(|ip| Some(*ip) == self.encap.local)
        };
        let was_there = |host: &HostEndpoints| {
            host.has_left(address)
                && (host.at_removal.contains(&address) || self.counterparts(host).any(led_here))
        };
        self.find_unique_matching_peer_host(address, was_there).map(TunnelHost::into_absent)
    }

    fn find_host_with_tunnel_end_at_address(&self, address: IpAddr) -> Option<TunnelHost> {
        self.find_unique_matching_peer_host(address, |host| {
            self.counterparts(host).any(|tunnel| tunnel.local == Some(address))
        })
    }

    /// Returns the host that has taken a removed one's place, with its address and a counterpart.
    fn find_successor(&self, known: &TunnelHost) -> Option<TunnelHost> {
        let is_removed = self.hosts.get(&known.name)?.is_removed();
        is_removed.then(|| self.find_host_with_tunnel_end_at_address(known.address))?
    }

    /// An address of several hosts, such as a floating one, stands for none of them.
    fn find_unique_matching_peer_host(
        &self,
        address: IpAddr,
        matches: impl Fn(&HostEndpoints) -> bool,
    ) -> Option<TunnelHost> {
        let others = self.hosts.iter().filter(|(name, _)| *name != self.own_name);
        let (name, endpoints) = only(others.filter(|(_, host)| matches(host)))?;
        Some(self.describe(name, endpoints, address))
    }

    fn locate(&self, known: &TunnelHost) -> TunnelHost {
        let host = match self.hosts.get(&known.name) {
            None => known.clone(),
            Some(endpoints) if endpoints.is_removed() => known.clone().into_absent(),
            Some(endpoints) => match self.find_current_address_of_host(known, endpoints) {
                None => known.clone(),
                Some(address) => {
                    let mut host = self.describe(&known.name, endpoints, address);
                    if address == known.address {
                        host.tunnel = host.tunnel.or_else(|| known.tunnel.clone());
                        host.in_fabric |= known.in_fabric;
                    }
                    host
                }
            },
        };
        // This host has taken the address, and the other one has yet to report its new one.
        if self.own_addresses.contains(&host.address) { host.into_absent() } else { host }
    }

    /// Returns `None` if nothing shows where an absent host is.
    fn find_current_address_of_host(
        &self,
        known: &TunnelHost,
        host: &HostEndpoints,
    ) -> Option<IpAddr> {
        let has_same_family = |ip: &IpAddr| ip.is_ipv6() == known.address.is_ipv6();
        let mut tunnels = host.tunnels.iter();
        let tunnel = tunnels.find(|tunnel| Some(&tunnel.name) == known.tunnel.as_ref());
        let of_tunnel = tunnel.and_then(|tunnel| tunnel.local).filter(has_same_family);
        let fabric = host.fabric.as_ref().filter(|fabric| {
            known.in_fabric
                && has_same_family(&fabric.address)
                && !fabric.interface_addresses.contains(&known.address)
        });
        let in_fabric = fabric.map(|fabric| fabric.address);

        // Either record may lag behind the other, so the one that has changed counts.
        let moved = of_tunnel.into_iter().chain(in_fabric).find(|ip| *ip != known.address);
        if moved.is_some() {
            moved
        } else if !known.absent || host.addresses().any(|ip| ip == known.address) {
            Some(known.address)
        } else {
            only(self.counterparts(host))?.local
        }
    }

    fn describe(&self, name: &str, host: &HostEndpoints, address: IpAddr) -> TunnelHost {
        let mut counterparts = self.counterparts(host);
        let tunnel = counterparts.find(|tunnel| tunnel.local == Some(address));
        TunnelHost {
            name: name.into(),
            address,
            tunnel: tunnel.map(|tunnel| tunnel.name.clone()),
            in_fabric: host.fabric.iter().any(|fabric| fabric.address == address),
            absent: false,
        }
    }

    fn counterparts<'h>(
        &self,
        host: &'h HostEndpoints,
    ) -> impl Iterator<Item = &'h TunnelEndpoint> {
        let encap = self.encap;
        let is_ipv6 = encap.is_over_ipv6();
        host.tunnels.iter().filter(move |tunnel| {
            tunnel.local.is_some_and(|ip| ip.is_ipv6() == is_ipv6)
                && tunnel.kind.link_kind(is_ipv6) == encap.link_kind()
                && (tunnel.id, tunnel.port) == (encap.id, encap.port)
        })
    }
}

fn only<T>(mut items: impl Iterator<Item = T>) -> Option<T> {
    items.next().filter(|_| items.next().is_none())
}

/// Returns the record with each host as a peer at its present address. A peer that moves keeps its
/// place, and the interfaces through which it may be reached.
pub fn record_with_current_peer_addresses(
    record: &TunnelRecord,
    located: &[LocatedHost],
) -> TunnelRecord {
    let mut moves = Vec::new();
    for old in record.remotes() {
        let hosts = Vec::from_iter(located.iter().filter(|found| found.recorded_peer == Some(old)));
        if hosts.is_empty() {
            moves.push((Some(old), old));
        }
        moves.extend(hosts.iter().filter_map(|found| Some((Some(old), found.host.peer()?))));
    }
    let returned = located.iter().filter(|found| found.recorded_peer.is_none());
    moves.extend(returned.filter_map(|found| Some((None, found.host.peer()?))));

    let mut after = record.clone();
    after.paths.clear();
    let mut remotes = Vec::new();
    for (old, peer) in moves {
        if !remotes.contains(&peer) {
            remotes.push(peer);
            let path = old.and_then(|old| record.allowed_egress_path_to_peer(old)).cloned();
            after.paths.extend(path.map(|path| PeerPath { peer, ..path }));
        }
    }
    let mut remotes = remotes.into_iter();
    if record.encap.remote.is_some() || record.link_requires_remote_address() {
        after.encap.remote = remotes.next();
    }
    after.peers = remotes.collect();

    after.hosts.clear();
    after.add_hosts(located.iter().map(|found| &found.host));
    after.prune_hosts_and_set_record_version();
    after
}

/// Returns the record without the addresses that a host has left, and with no new peer.
pub fn without_stale_peers(record: &TunnelRecord, located: &[LocatedHost]) -> TunnelRecord {
    let stale = Vec::from_iter(located.iter().filter_map(LocatedHost::old_peer_ip_if_changed));
    let mut withdrawn = located.to_vec();
    for found in &mut withdrawn {
        found.host.absent |= found.recorded_peer.is_none_or(|peer| stale.contains(&peer));
    }
    record_with_current_peer_addresses(record, &withdrawn)
}

#[cfg(test)]
mod tests;
