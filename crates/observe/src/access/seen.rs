//! The noted pairs that the lists still do not allow, with the containers behind their addresses.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::Survey;
use super::members::{AccessSubject, Peer, State};
use super::notes::{Other, Pair};
use netpipe_spec::access::{Destination, Traffic, Who};
use netpipe_spec::{Target, TenantName};

pub(super) struct Seen<'s> {
    pub host: &'s str,
    pub pair: &'s Pair,
    /// The container whose list has noted it, if that still has the address.
    pub owner: Option<&'s AccessSubject>,
    pub owner_name: String,
    pub peer: Peer,
    pub peer_name: String,
    /// The client, if it is a container of the tenant.
    pub client: Option<&'s AccessSubject>,
    /// Whether the client's address is of the tenant, and no container has it any more.
    pub is_client_gone: bool,
    /// The most packets that `trace` has sent itself.
    pub probes: u64,
}

impl Seen<'_> {
    pub fn state(&self) -> State {
        if self.pair.is_watched {
            State::Watched
        } else {
            State::Denied
        }
    }

    pub fn is_only_trace(&self) -> bool {
        self.probes > 0 && self.pair.packets <= self.probes
    }

    /// The addresses of the client and of the destination.
    pub fn addresses(&self) -> (IpAddr, Option<IpAddr>) {
        match &self.peer {
            Peer::Client(client) => (client.address, Some(self.pair.own)),
            Peer::Destination(to) => (self.pair.own, to.address),
        }
    }

    pub fn involves(&self, target: &Target) -> bool {
        let word = target.to_string();
        let mut members = self.owner.into_iter().chain(self.client);
        members.any(|member| member.is_called(target))
            || self.owner_name.eq_ignore_ascii_case(&word)
            || self.peer_name.eq_ignore_ascii_case(&word)
    }
}

impl Survey {
    pub(super) fn seen(&self) -> Vec<Seen<'_>> {
        let mut probes: BTreeMap<(&TenantName, IpAddr, IpAddr, Traffic), u64> = BTreeMap::new();
        for probe in self.notes.values().flat_map(|notes| &notes.probes) {
            let key = (&probe.tenant, probe.from, probe.to, probe.traffic);
            let sum = probes.entry(key).or_default();
            *sum = sum.saturating_add(probe.packets);
        }
        let mut all = Vec::new();
        for (host, notes) in &self.notes {
            for pair in &notes.pairs {
                let mut seen = self.named(host, pair);
                let (from, to) = seen.addresses();
                let sent = to.and_then(|to| probes.get(&(&pair.tenant, from, to, pair.traffic)));
                seen.probes = sent.copied().unwrap_or_default();
                let now = seen.owner.map(|it| it.judges(&seen.peer, pair.traffic));
                if now != Some(State::Allowed) {
                    all.push(seen);
                }
            }
        }
        all
    }

    fn named<'s>(&'s self, host: &'s str, pair: &'s Pair) -> Seen<'s> {
        let (members, tenant) = (&self.members, &pair.tenant);
        let name = |ip: IpAddr| members.name_or_address(tenant, ip);
        let (peer, peer_name) = match pair.other.clone() {
            Other::Member(ip) => (members.client(tenant, ip), name(ip)),
            Other::Outside(ip, zones) => {
                let peer = Peer::outside(ip, &zones);
                let is_host = matches!(&peer, Peer::Client(it) if it.word() == Who::Host);
                let name = is_host.then(|| Who::Host.to_string());
                (peer, name.unwrap_or_else(|| ip.to_string()))
            }
            Other::Destination {
                address,
                names,
                is_lan,
            } => {
                let to = Destination {
                    address,
                    names,
                    is_lan,
                };
                let name = to.words().first().map(ToString::to_string);
                (Peer::Destination(to), name.unwrap_or_default())
            }
        };
        let inside = match pair.other {
            Other::Member(ip) => Some(ip),
            _ => None,
        };
        Seen {
            host,
            pair,
            owner: members.at(tenant, pair.own),
            owner_name: name(pair.own),
            peer,
            peer_name,
            client: inside.and_then(|ip| members.at(tenant, ip)),
            is_client_gone: inside.is_some_and(|ip| members.name(tenant, ip).is_none()),
            probes: 0,
        }
    }
}
