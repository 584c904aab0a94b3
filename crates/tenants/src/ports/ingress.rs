//! Ports on every host, in a tenant's router. The router where a connection arrives sends it to a backend on any
//! host, with the client's address. The backend's router notes that host in the connection's mark, and answers
//! through it.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use super::wanted::transport;
use crate::rules::{FILTER, RAW, SRCNAT, branch, chain, link, other, rule, table};
use crate::served::Networks;
use netpipe_plan::router::names::{self, UPLINK};
use netpipe_plan::router::{Forward, Item, Overlay};
use netpipe_registry::fabric::Hosts;
use netpipe_spec::{Protocol, StoreId, TenantName};
use netpipe_sys::firewall::End::{self, Destination, Source};
use netpipe_sys::firewall::Term::{self, Accept, Drop, Jump, Within};
use netpipe_sys::firewall::{At, Connection, Mark, NftChain, NftRule, NftTable};
use netpipe_sys::static_route::StaticRoute;

pub const TABLE: &str = "netpipe-ingress";

/// The mark of a connection that came by a published port. If that was another host's, its number is added.
pub(crate) const OUTSIDE: u32 = 0x7000_0000;

/// The priority that nft calls `mangle`.
const MANGLE: i32 = libc::NF_IP_PRI_MANGLE;

fn mark_of(host: u16) -> u32 {
    OUTSIDE | u32::from(host)
}

pub(crate) fn is_from_outside() -> Term {
    Term::Mark(Mark::ConnectionLike(OUTSIDE))
}

fn overlay(end: End) -> Term {
    link(end, names::overlay().as_str())
}

/// Lets the packets pass the router's check of sources that [`TABLE`] has marked. No mark enters a namespace.
pub(crate) fn exemption() -> NftRule {
    rule!("clients at other hosts' ports" => overlay(Source), Term::Mark(Mark::Is(OUTSIDE)), Accept)
}

/// The IPv6 address under which other hosts see a host's own clients. No uplink has it.
fn own_clients(host: u16) -> Ipv6Addr {
    let first = match names::uplinks(true).network() {
        IpAddr::V6(first) => first.to_bits(),
        IpAddr::V4(_) => 0,
    };
    Ipv6Addr::from_bits(first | 1 << 32 | u128::from(host))
}

impl Networks {
    /// The host's elements for a port of a tenant, in each family that its router has an uplink for.
    pub fn to_router(&self, tenant: &TenantName, protocol: Protocol, port: u16) -> Vec<Forward> {
        let Some(number) = self.tenants.get(tenant) else {
            return Vec::new();
        };
        let has = |ipv6: &bool| self.has_outbound(tenant, *ipv6);
        let forward = |ipv6| Forward {
            address: None,
            transport: transport(protocol),
            port,
            to: SocketAddr::new(self.uplinks.address(*number, ipv6), port),
        };
        [false, true].into_iter().filter(has).map(forward).collect()
    }

    /// The routes by which a tenant's router answers through each other host.
    pub fn ways_back(&self, tenant: &TenantName, hosts: &Hosts) -> Vec<Item> {
        let Some(own) = &self.overlay else {
            return Vec::new();
        };
        let mut subnets = self.networks_of(tenant).flat_map(|(_, spec)| &spec.subnets);
        let mut everywhere = vec![IpAddr::from(Ipv4Addr::UNSPECIFIED)];
        if subnets.any(ipnetwork::IpNetwork::is_ipv6) {
            everywhere.push(Ipv6Addr::UNSPECIFIED.into());
        }
        let mut items = Vec::new();
        for peer in own.peers(hosts) {
            items.extend(everywhere.iter().map(|all| {
                let route = StaticRoute {
                    to: names::prefixed(*all, 0),
                    ..own.route(*all, peer)
                };
                Item::MarkedRoute(mark_of(peer.0.number), route)
            }));
        }
        items
    }

    /// The table of a tenant that has such ports. None outside a fabric.
    pub fn ingress_table(
        &self,
        tenant: &TenantName,
        hosts: &Hosts,
        store: StoreId,
    ) -> Option<NftTable> {
        let own = self.overlay.as_ref()?;
        // An address of the tenant is never behind the uplink, not even a free one.
        let (outside, mark) = (Mark::SourceBehind(UPLINK), Mark::Set(OUTSIDE));
        let source = rule!("clients at other hosts' ports" => overlay(Source), Term::Mark(outside), Term::Mark(mark));
        // The other hosts would take any further address of a container for a client's.
        let subnets = self.networks_of(tenant).flat_map(|(_, spec)| &spec.subnets);
        let subnets = subnets.map(|subnet| rule!("members" => Within(Source, *subnet), Accept));
        let rest = rule!("nobody sends as a client" => Drop);
        let members = branch("members", subnets.chain([rest]).collect());
        let leaving = rule!("to other hosts" => overlay(Destination), other(Source, UPLINK), Jump(members.name));
        // The tunnel would choose the host's route by it.
        let unmark = rule!("the mark stays here" => overlay(Destination), Term::Mark(Mark::Set(0)));
        let (senders, zones) = (senders(own, hosts), zones(own, hosts));
        let is_client = Term::Mark(Mark::Is(OUTSIDE));
        let apart = rule!("each host's clients" => overlay(Source), is_client, Jump(zones.name));
        let chains = vec![
            chain("source", At::Prerouting, RAW - 1, vec![source, apart]),
            chain("arriving", At::Prerouting, MANGLE, arriving(senders.name)),
            chain("own", At::Output, MANGLE, vec![answers()]),
            chain("forward", At::Forward, FILTER, vec![leaving]),
            chain("leaving", At::Postrouting, MANGLE, vec![unmark]),
            chain("translate", At::Postrouting, SRCNAT, translate(own)),
            senders,
            zones,
            members,
        ];
        Some(table(TABLE, store, chains))
    }
}

fn answers() -> NftRule {
    let answer = Term::Connection(Connection::SentBy(Destination));
    rule!("the way back" => answer, is_from_outside(), Term::Mark(Mark::FromConnection), Accept)
}

fn arriving(senders: &'static str) -> Vec<NftRule> {
    let sent = || Term::Connection(Connection::SentBy(Source));
    let next_hops = names::prefixed(names::next_hop(0, false), names::NEXT_HOPS);
    let mut rules = vec![
        answers(),
        rule!("errors" => Term::Connection(Connection::Related), Accept),
    ];
    for client in [Term::Mark(Mark::Is(OUTSIDE)), Within(Source, next_hops)] {
        rules.push(rule!("other hosts' ports" => overlay(Source), sent(), client, Jump(senders)));
    }
    rules
}

fn senders(own: &Overlay, hosts: &Hosts) -> NftChain {
    let note = |number| {
        let from = Term::Mark(Mark::SentFrom(names::host_mac(number)));
        rule!("a host" => from, Term::Connection(Connection::SetMark(mark_of(number))), Accept)
    };
    let mut rules = Vec::from_iter(own.peers(hosts).map(|(node, _)| note(node.number)));
    rules.push(rule!("no way back" => Drop));
    branch("senders", rules)
}

/// A client may use one port of its own towards two hosts. At one backend, both connections then have the same ends.
/// In zones of their own they stay apart, and the kernel gives the second another port.
fn zones(own: &Overlay, hosts: &Hosts) -> NftChain {
    let zone = |number| {
        let from = Term::Mark(Mark::SentFrom(names::host_mac(number)));
        rule!("a host" => from, Term::Mark(Mark::ClientZone(number)), Accept)
    };
    let rules = own.peers(hosts).map(|(node, _)| zone(node.number));
    branch("zones", rules.collect())
}

/// The host's loopback and its containers have the same addresses on all hosts, so a backend could not tell their
/// connections apart.
fn translate(own: &Overlay) -> Vec<NftRule> {
    let ends = [Term::Masquerade, Term::Snat6(own_clients(own.number))];
    let rule = |(ipv6, end)| {
        let from = Within(Source, names::uplinks(ipv6));
        rule!("the host's own clients" => overlay(Destination), link(Source, UPLINK), from, end)
    };
    [false, true].into_iter().zip(ends).map(rule).collect()
}

#[cfg(test)]
mod tests {
    use super::{IpAddr, names, own_clients};

    #[test]
    fn no_uplink_has_the_address_of_a_hosts_own_clients() {
        let [_, last] = names::uplink_ends(names::MOST_TENANTS, true);
        for host in [1, names::MOST_HOSTS] {
            let own = IpAddr::from(own_clients(host));
            assert!(names::uplinks(true).contains(own) && own > last.ip());
        }
    }
}
