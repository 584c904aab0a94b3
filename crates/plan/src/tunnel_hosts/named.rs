//! Decides which hosts a file or hook means by addresses that may be outdated.

use std::net::IpAddr;

use super::TunnelPeerHostLocator;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::TunnelHost;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UserSpecifiedTunnelPeer {
    pub named: IpAddr,
    pub host: Option<TunnelHost>,
}

impl From<IpAddr> for UserSpecifiedTunnelPeer {
    fn from(named: IpAddr) -> Self {
        Self { named, host: None }
    }
}

impl UserSpecifiedTunnelPeer {
    /// Returns whether the tunnel has this peer, or waits for its host.
    pub fn is_peer_of_tunnel(&self, record: &TunnelRecord) -> bool {
        self.peer().is_some_and(|peer| record.has_remote(peer))
            || self.host.iter().any(|host| record.hosts.contains(host))
    }

    /// Returns the address to send to, or `None` while the host is absent.
    pub fn peer(&self) -> Option<IpAddr> {
        self.host.as_ref().map_or(Some(self.named), TunnelHost::peer)
    }
}

impl TunnelPeerHostLocator<'_> {
    /// A host that the tunnel has counts with its recorded address, because moving it is a repair's job.
    pub fn resolve_peer_addresses_to_hosts(
        &self,
        record: Option<&TunnelRecord>,
        named: &[IpAddr],
    ) -> Vec<UserSpecifiedTunnelPeer> {
        let candidates =
            Vec::from_iter(named.iter().map(|ip| self.list_hosts_that_had_address(record, *ip)));

        // An address that has passed from one host to another means the one that is not named otherwise.
        let certain = candidates.iter().filter(|hosts| hosts.len() == 1).flatten();
        let mut taken = Vec::from_iter(certain.map(|host| &host.name));
        let mut peers = Vec::new();
        for (&named, hosts) in named.iter().zip(&candidates) {
            let free = hosts.iter().find(|host| !taken.contains(&&host.name));
            let host = free.or(hosts.last());
            taken.extend(host.map(|host| &host.name));
            peers.push(UserSpecifiedTunnelPeer { named, host: host.cloned() });
        }
        peers
    }

    /// Lists the hosts that have had `address`, with the one that still has it last.
    fn list_hosts_that_had_address(
        &self,
        record: Option<&TunnelRecord>,
        address: IpAddr,
    ) -> Vec<TunnelHost> {
        let recorded = record.map_or(&[][..], |record| &record.hosts);
        let mut hosts =
            Vec::from_iter(recorded.iter().filter(|host| host.address == address).cloned());
        for past in self.history.hosts_that_have_had_address(address) {
            let host = match recorded.iter().find(|host| host.name == past.name) {
                Some(host) => host.clone(),
                None => self.find_successor(past).unwrap_or_else(|| self.locate(past)),
            };
            if hosts.iter().all(|other| other.name != host.name) {
                hosts.push(host);
            }
        }

        if hosts.is_empty() && !record.is_some_and(|record| record.has_remote(address)) {
            hosts.extend(self.identify(address));
        }
        hosts.sort_by_key(|host| host.peer() == Some(address));
        hosts
    }
}
