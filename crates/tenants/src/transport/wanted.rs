//! The rules of a fabric. Only its hosts send its packets, and no tenant reaches the services of any host.
//!
//! The rules know the fabric's packets by their VNI or key, so other tunnels on the same port are left alone.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use crate::rules::{
    FILTER, LEAVING, RAW, ROUTER_TABLE, TRANSPORT_TABLE, branch, chain, link, other, rule, table,
};
use netpipe_plan::router::Overlay;
use netpipe_plan::router::names::{self, TUNNELS, UPLINK, UPLINKS};
use netpipe_registry::fabric::Hosts;
use netpipe_spec::{IfName, StoreId, Transport};
use netpipe_sys::firewall::End::{Destination, Source};
use netpipe_sys::firewall::Term::{self, Accept, Drop, Established, Jump};
use netpipe_sys::firewall::Transport::{Tcp, Udp};
use netpipe_sys::firewall::{
    At, Element, Family, Field, Group, Layer, NftChain, NftRule, NftTable, Set, Type, Value,
};

/// The priority that the host's table gives to the VXLAN packets that it admits. A router cannot see their sender,
/// and of all that the kernel notes about a packet, only this enters another namespace (`skb_scrub_packet`).
const CHECKED: u32 = 0x6e70_6661;

/// The TTL with which a tenant's packets leave for other hosts, and the lowest with which they arrive. Systems start
/// at 64, 128 or 255. Unlike a port or a DSCP, a TTL passes NAT and providers' routers.
const TENANTS_HOPS: (u8, u8) = (191, 160);

/// The connections that one address may have to the store's port for clients, and to that for members.
const STORE_CONNECTIONS: [u32; 2] = [512, 64];

const LANS: &str = "lans";

/// What a host's table depends on, besides the other hosts.
#[derive(Debug, Default)]
pub struct Surroundings {
    pub control_port: u16,
    /// The ports of netpipe's members for clients and for each other, unless the store is an etcd.
    pub store_ports: Option<[u16; 2]>,
    /// The endpoints of that etcd.
    pub etcd: Vec<SocketAddr>,
    /// The links whose subnet has a host of the fabric. Such a bridge is a LAN, even if containers are on it too.
    pub lans: BTreeSet<IfName>,
    /// The only link by which the fabric's packets may leave, because it may be a VPN's.
    pub private_link: Option<IfName>,
}

const SENDS_AS_HOST: &str = "no container sends as a host";

fn lan() -> NftRule {
    rule!("a LAN of the fabric" => Term::In(LANS.into(), vec![Field::Link(Source)]), Accept)
}

/// Drops packets that come by another link than leads to their sender. In a LAN, any of the host's cards may get them.
fn forged() -> NftChain {
    let why = "nobody sends as a host";
    let rules = vec![
        lan(),
        rule!(why => Term::ToLocal, Term::WrongWay, Drop),
        // With br_netfilter, these may be frames that only pass. `routed` drops those that are routed.
        rule!("bridged frames" => Term::LinkKind(Source, "bridge"), Accept),
        rule!(why => Term::WrongWay, Drop),
    ];
    branch("forged", rules)
}

/// Drops packets that the host has routed from containers' links.
fn routed() -> NftChain {
    let names = [UPLINKS, "veth*"].map(|name| link(Source, name));
    let kinds = ["bridge", "openvswitch"].map(|kind| Term::LinkKind(Source, kind));
    let links = names.into_iter().chain(kinds);
    let drops = links.map(|link| rule!(SENDS_AS_HOST => link, Drop));
    branch("routed", [lan()].into_iter().chain(drops).collect())
}

fn addresses(stem: &str, family: Family) -> Set {
    Set::new(Set::name_for(stem, family), &[Type::Address(family)], &[])
}

/// Matches a packet for any address of a host.
fn to_host(family: Family) -> Term {
    let set = addresses("addresses", family);
    Term::In(set.name, vec![Field::Address(family, Destination)])
}

/// A rule for the fabric's packets. None for WireGuard, which proves its senders itself.
fn fabric_rule(overlay: &Overlay, why: &'static str, more: &[Term]) -> Option<NftRule> {
    let packets = match overlay.transport {
        Transport::Wireguard => return None,
        Transport::Vxlan => [
            Term::Port(Udp, Destination, overlay.port?),
            Term::Bits(12, vec![0xf0], vec![names::VNI_START]),
        ],
        Transport::Gre => [
            Term::Protocol(libc::IPPROTO_GRE as u8),
            Term::Bits(4, vec![0xff; 4], names::GRE_KEY.to_be_bytes().into()),
        ],
    };
    let terms = [&packets, more].concat();
    Some(NftRule { why, terms })
}

/// A router's rule for VXLAN that arrives while the host's table is gone. GRE knows its senders without it.
pub(crate) fn unchecked(overlay: &Overlay) -> Option<NftRule> {
    let (from, unchecked) = (link(Source, TUNNELS), Term::NotPriority(CHECKED));
    let rule = rule!("the host has not checked the sender" => from, unchecked, Drop);
    (overlay.transport == Transport::Vxlan).then_some(rule)
}

/// The same rule for the router's bridges. Another transport has an empty table, which replaces that of the
/// host's earlier fabric.
pub(crate) fn bridge_table(overlay: &Overlay, store: StoreId) -> NftTable {
    let source = |rule| chain("source", At::Prerouting, RAW, vec![rule]);
    let mut chains = Vec::from_iter(unchecked(overlay).map(source));
    if !chains.is_empty() {
        // VXLAN turns a frame that is too big into the ICMP error for its sender, which then seems to come from
        // the tunnel. It keeps the frame's priority.
        let own = rule!("errors for frames that are too big" => link(Destination, TUNNELS), Term::SetPriority(CHECKED));
        chains.push(chain("leaving", At::Postrouting, FILTER, vec![own]));
    }
    NftTable {
        layer: Layer::Bridge,
        ..table(ROUTER_TABLE, store, chains)
    }
}

/// A router's rule for the time in which the host's table is gone, and another table's NAT is not.
pub(crate) fn sent_by_tenant(overlay: &Overlay) -> Option<NftRule> {
    let terms = [link(Destination, UPLINK), Drop];
    fabric_rule(overlay, SENDS_AS_HOST, &terms)
}

/// The host's table.
pub fn host_table(
    overlay: &Overlay,
    hosts: &Hosts,
    around: &Surroundings,
    store: StoreId,
) -> NftTable {
    let family = Family::of(overlay.local);
    let senders = addresses("hosts", family);
    let (forged, routed) = (forged(), routed());
    let services = services(overlay, around);
    // NAT skips what is not tracked, so these packets never get the host's address.
    let untracked = fabric_rule(overlay, "each direction has other ports", &[Term::NoTrack]);
    let arriving = [Term::NoTrack, Jump(forged.name)];
    let source = Vec::from_iter(fabric_rule(overlay, "the way back", &arriving));
    let mut leaving = vec![
        rule!("no transport" => Term::Protocol(Tcp as u8), Accept),
        rule!("a router's own tunnel" => Term::LinkKind(Source, "vxlan"), Accept),
    ];
    leaving.extend(fabric_rule(overlay, "containers", &[Jump(routed.name)]));
    let mut forward = vec![rule!("no tenant" => other(Source, UPLINKS), Accept)];
    for family in Family::ALL {
        forward.push(rule!("other hosts" => to_host(family), Jump(services.name)));
        // From that port, a tenant would get the other host's packets as answers.
        let own = overlay.port.map(|port| Term::Port(Udp, Source, port));
        let why = "the transport's port";
        leaving
            .extend(own.map(|own| rule!(why => link(Source, UPLINKS), own, to_host(family), Drop)));
    }
    for endpoint in &around.etcd {
        let to = Term::Within(Destination, endpoint.ip().into());
        let port = Term::Port(Tcp, Destination, endpoint.port());
        forward.push(rule!("the fabric's store" => to, port, Drop));
    }
    let mut sets = Vec::from(Family::ALL.map(|family| addresses("addresses", family)));
    let input = input(overlay, &senders, around, &mut sets);
    let mut elements = BTreeSet::new();
    // This host counts too: a NAT in front of it may send packets for its public address back.
    for (node, vtep) in hosts.0.values() {
        let element = |set: &str, ip: IpAddr| Element::new(set, &[Value::Address(ip)], &[]);
        let is_peer = node.number != overlay.number && Family::of(vtep.address) == family;
        let sends = is_peer && untracked.is_some();
        elements.extend(sends.then(|| element(&senders.name, vtep.address)));
        for ip in vtep.addresses.iter().chain([&vtep.address]) {
            elements.insert(element(&Set::name_for("addresses", Family::of(*ip)), *ip));
        }
    }
    let lan = |name: &IfName| Element::new(LANS, &[Value::Link(name.to_string())], &[]);
    elements.extend(around.lans.iter().map(lan));
    sets.extend([senders, Set::new(LANS, &[Type::Link], &[])]);
    // While a VPN has lost its routes, the default route would take them.
    let astray = around.private_link.as_ref().and_then(|name| {
        let terms = [other(Destination, name.as_str()), Drop];
        fabric_rule(overlay, "only by the fabric's own link", &terms)
    });
    let own = untracked.into_iter().chain(astray).collect();
    let chains = vec![
        chain("source", At::Prerouting, RAW, source),
        chain("own", At::Output, RAW, own),
        chain("input", At::Input, FILTER, input),
        chain("forward", At::Forward, FILTER, forward),
        chain("leaving", At::Postrouting, LEAVING, leaving),
        forged,
        routed,
        services,
    ];
    NftTable {
        sets,
        elements,
        ..table(TRANSPORT_TABLE, store, chains)
    }
}

/// The rules for a tenant's packets to another host. Only that host knows which of its ports are published, so
/// these rules mark the packets, and its `input` drops them. Hosts of earlier releases know no such mark.
fn services(overlay: &Overlay, around: &Surroundings) -> NftChain {
    let ports = around.store_ports.into_iter().flatten();
    let ports = ports.chain([around.control_port]).map(|port| (Tcp, port));
    let closed = |(protocol, port)| rule!("the fabric's ports" => Term::Port(protocol, Destination, port), Drop);
    let ports = ports.chain(overlay.port.map(|port| (Udp, port)));
    let mut rules = Vec::from_iter(ports.map(closed));
    let mark = |family| rule!("from a tenant" => Term::SetHops(family, TENANTS_HOPS.0), Accept);
    rules.extend(Family::ALL.map(mark));
    rules.push(rule!("answers" => Established, Accept));
    rules.push(rule!("the kernel cannot mark it" => Drop));
    branch("services", rules)
}

/// Also adds the sets in which these rules count connections.
fn input(
    overlay: &Overlay,
    senders: &Set,
    around: &Surroundings,
    sets: &mut Vec<Set>,
) -> Vec<NftRule> {
    let family = Family::of(overlay.local);
    let is_host = Term::In(senders.name.clone(), vec![Field::Address(family, Source)]);
    let admit = [is_host, Term::SetPriority(CHECKED), Accept];
    let transport = [
        fabric_rule(overlay, "hosts of the fabric", &admit),
        // A term of connection tracking has the kernel join fragments before any rule, so that none hides the VNI.
        fabric_rule(overlay, "needs whole packets", &[Term::Invalid, Drop]),
        fabric_rule(overlay, "strangers", &[Drop]),
    ];
    let mut rules = Vec::from_iter(transport.into_iter().flatten());
    rules.push(rule!("answers" => Established, Accept));
    let (most, least) = TENANTS_HOPS;
    let marked = |family| rule!("the host's own services" => Term::Hops(family, least, most), Drop);
    rules.extend(Family::ALL.map(marked));
    let ports = around.store_ports.into_iter().flatten();
    for ((port, most), stem) in ports.zip(STORE_CONNECTIONS).zip(["clients", "members"]) {
        // A member that listens on IPv6's wildcard takes both families.
        for family in Family::ALL {
            let set = Set::dynamic(Set::name_for(stem, family), Type::Address(family));
            let too_many = Term::TooMany(set.name.clone(), Group::Client(family), most);
            let (port, far) = (Term::Port(Tcp, Destination, port), other(Source, "lo"));
            rules.push(rule!("too many connections to the store" => port, far, too_many, Drop));
            sets.push(set);
        }
    }
    rules
}
