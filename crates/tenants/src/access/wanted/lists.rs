//! The chain of a list: a rule for each entry, for one address or one subnet.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::lan::{LOOPBACK, host_set, in_lan, not_in_lan, uplinks};
use super::learnt::domain_rules;
use super::members::is_named;
use super::notes::Ending;
use super::{Direction, chain_name, crossing, goto, icmp, list_map};
use crate::ports::ingress;
use crate::ports::wanted::transport;
use crate::rules::rule;
use crate::served::{Networks, ServedTenant};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::access::{InList, OutList, Ports, Where, Who};
use netpipe_spec::{NetworkSpec, Protocol};
use netpipe_sys::firewall::End::{self, Destination, Source};
use netpipe_sys::firewall::{
    Connection, Element, Family, Field, NftRule, Pieces, SeenTable, Set, Term, Type, Value, Verdict,
};

/// The set of the local backends, each as client and server. nftables cannot compare two fields of a packet.
pub(super) fn selves_set(family: Family) -> Set {
    let key = [Type::Address(family); 2];
    Set::new(Set::name_for("selves", family), &key, &[])
}

/// The keys that an address may have in those maps and in that set.
pub fn list_keys(ip: IpAddr) -> [(Set, Vec<Value>); 3] {
    let (family, key) = (Family::of(ip), |parts| vec![Value::Address(ip); parts]);
    let [inbound, outbound] = Direction::BOTH.map(|it| (list_map(it, family), key(1)));
    [inbound, outbound, (selves_set(family), key(2))]
}

/// The direction of a list's chain, and its address or subnet as text.
pub(super) fn guarded_by(chain: &str) -> Option<(Direction, String)> {
    let (word, guarded) = chain.split_once('-')?;
    let direction = Direction::BOTH.into_iter().find(|it| it.word() == word)?;
    Some((direction, guarded.replace('_', ":")))
}

/// The chains that an address may have.
pub fn chains_of(ip: IpAddr) -> [String; 2] {
    Direction::BOTH.map(|direction| chain_name(direction, ip))
}

/// Adds the chains of one address of a local attachment. Its network's lists hold by subnet, so only an address
/// outside those subnets needs a copy of them.
pub fn add_lists(pieces: &mut Pieces, served: &Networks, record: &AttachmentRecord, ip: IpAddr) {
    let Some(tenant) = &record.tenant else {
        return;
    };
    let network = record
        .network
        .as_ref()
        .and_then(|name| served.networks.get(name));
    let is_outside = network.is_some_and(|spec| !spec.subnets.iter().any(|it| it.contains(ip)));
    let lists = record
        .lists()
        .or(network.map(NetworkSpec::lists).unwrap_or_default());
    let lists = (
        (lists.inbound.as_ref()).filter(|_| is_outside || record.inbound.is_some()),
        (lists.outbound.as_ref()).filter(|_| is_outside || record.outbound.is_some()),
    );
    let family = Family::of(ip);
    if record.backend.is_some() {
        let key = [ip; 2].map(Value::Address);
        let itself = Element::new(selves_set(family).name, &key, &[]);
        pieces.elements.insert(itself);
    }
    for (direction, rules) in compile(served.tenant(tenant), lists, family) {
        let chain = chain_name(direction, ip);
        let verdict = Value::Verdict(Verdict::Goto(chain.clone()));
        let map = list_map(direction, family).name;
        pieces
            .elements
            .insert(Element::new(map, &[Value::Address(ip)], &[verdict]));
        pieces.chains.insert(chain, rules);
    }
}

/// If the record of an attachment's network is lost or unreadable, takes the address's copies of that network's lists
/// out of `seen`, so that they stay. Returns whether it has any.
pub fn keep_copies(
    seen: &mut SeenTable,
    served: &Networks,
    record: &AttachmentRecord,
    ip: IpAddr,
) -> bool {
    let network = record.network.as_ref();
    if network.is_none_or(|name| served.networks.contains_key(name)) {
        return false;
    }
    let (own, mut has_any) = ([record.inbound.is_some(), record.outbound.is_some()], false);
    for (direction, has_own) in Direction::BOTH.into_iter().zip(own) {
        if !has_own && seen.chains.remove(&chain_name(direction, ip)).is_some() {
            let map = list_map(direction, Family::of(ip)).name;
            seen.elements
                .retain(|it| it.set != map || it.key != [Value::Address(ip)]);
            has_any = true;
        }
    }
    has_any
}

/// The rules of those lists that are given.
pub(super) fn compile(
    tenant: ServedTenant<'_>,
    (inbound, outbound): (Option<&InList>, Option<&OutList>),
    family: Family,
) -> Vec<(Direction, Vec<NftRule>)> {
    let inbound = inbound.map(|list| {
        let rules = [
            reversed_rules(tenant, list, family),
            inbound_rules(tenant, list, family),
        ];
        (Direction::In, list.watch, rules.concat())
    });
    let outbound = outbound.map(|list| (Direction::Out, list.watch, outbound_rules(list, family)));
    let ended = |(direction, is_watched, mut rules): (Direction, bool, Vec<NftRule>)| {
        let end = Ending {
            direction,
            is_watched,
        };
        rules.push(rule!("all others" => goto(end.chain(family))));
        (direction, rules)
    };
    inbound.into_iter().chain(outbound).map(ended).collect()
}

/// Allows one packet.
fn allow(why: &'static str, parts: &[&[Term]]) -> NftRule {
    let mut terms = parts.concat();
    terms.push(Term::Accept);
    NftRule { why, terms }
}

/// Allows the whole connection: the base chain [remembers](netpipe_sys::firewall::remembering) those that return.
fn admit(why: &'static str, parts: &[&[Term]]) -> NftRule {
    let mut terms = parts.concat();
    terms.push(Term::Verdict(Verdict::Return));
    NftRule { why, terms }
}

fn to_ports(ports: Ports, server: End) -> Vec<Term> {
    vec![
        Term::Protocol(transport(ports.protocol) as u8),
        Term::Connection(Connection::Ports(server, ports.first, ports.last)),
    ]
}

/// None for a subnet of the other family.
fn within(family: Family, end: End, subnet: IpNetwork) -> Option<Vec<Term>> {
    let is_all = subnet.prefix() == 0;
    let term = (!is_all).then_some(Term::Connection(Connection::Within(end, subnet)));
    (Family::of(subnet.ip()) == family).then(|| Vec::from_iter(term))
}

/// The ways in which a client can match, which is that `end` of the connection.
fn clients(tenant: ServedTenant<'_>, who: &Who, family: Family, end: End) -> Vec<Vec<Term>> {
    let outside = |subnet| Term::Connection(Connection::Outside(Source, subnet));
    let published = |terms: &[Term]| [&[ingress::is_from_outside()][..], terms].concat();
    match who {
        Who::Any => vec![Vec::new()],
        // A client at a published port never crosses.
        Who::Lan | Who::Internet if end == Destination => Vec::new(),
        Who::Host if end == Destination => vec![vec![is_named(family, end, "host")]],
        Who::Lan => vec![published(&[
            in_lan(family, Source),
            outside(uplinks(family)),
        ])],
        Who::Internet if family == Family::V4 => {
            let loopback = IpAddr::from(LOOPBACK).into();
            vec![published(&[not_in_lan(family, Source), outside(loopback)])]
        }
        Who::Internet => {
            let containers = Term::Connection(Connection::Within(Source, uplinks(family)));
            vec![
                published(&[not_in_lan(family, Source)]),
                published(&[containers]),
            ]
        }
        Who::Host => {
            let own = Term::In(host_set(family).name, vec![Field::Peer(family, Source)]);
            // Through another host's port, the containers of all tenants have this host's address too.
            let directly = Term::Connection(Connection::HasMark(ingress::OUTSIDE));
            vec![vec![directly, own], vec![is_named(family, end, "host")]]
        }
        Who::Subnet(subnet) => Vec::from_iter(within(family, end, *subnet)),
        Who::Network(name) => {
            let spec = tenant.served.networks.get(name);
            let spec = spec.filter(|spec| spec.tenant.as_ref() == Some(tenant.name));
            let subnets = spec.into_iter().flat_map(|spec| &spec.subnets);
            subnets.filter_map(|it| within(family, end, *it)).collect()
        }
        Who::Name(name) => vec![vec![is_named(family, end, name.as_str())]],
    }
}

/// The rules for a connection whose two ends may [both be clients](crossing).
fn reversed_rules(tenant: ServedTenant<'_>, list: &InList, family: Family) -> Vec<NftRule> {
    let crossed = |ports: &[Term], client: &[Term]| {
        allow(
            "both send first",
            &[
                &[crossing::is_reversed()],
                ports,
                client,
                &[crossing::unmark()],
            ],
        )
    };
    if list.watch {
        return vec![crossed(&[], &[])];
    }
    let mut rules = Vec::new();
    for entry in &list.entries {
        let udp = entry.ports.iter().filter(|it| it.protocol == Protocol::Udp);
        let mut ports = Vec::from_iter(udp.map(|it| to_ports(*it, Source)));
        ports.extend(entry.ports.is_empty().then(Vec::new));
        for client in entry
            .from
            .iter()
            .flat_map(|who| clients(tenant, who, family, Destination))
        {
            rules.extend(ports.iter().map(|ports| crossed(ports, &client)));
        }
    }
    rules.push(crossing::ending());
    rules
}

fn inbound_rules(tenant: ServedTenant<'_>, list: &InList, family: Family) -> Vec<NftRule> {
    let (mut rules, mut pings) = (Vec::new(), Vec::new());
    for entry in &list.entries {
        for client in entry
            .from
            .iter()
            .flat_map(|who| clients(tenant, who, family, Source))
        {
            if entry.ports.is_empty() {
                rules.push(admit("entry", &[&client]));
                continue;
            }
            let ports = entry.ports.iter().map(|it| to_ports(*it, Destination));
            rules.extend(ports.map(|ports| admit("entry", &[&ports, &client])));
            let ping = admit("ping", &[&[Term::Protocol(icmp(family))], &client]);
            if !pings.contains(&ping) {
                pings.push(ping);
            }
        }
    }
    rules.extend(pings);
    rules
}

fn outbound_rules(list: &OutList, family: Family) -> Vec<NftRule> {
    let mut rules = Vec::new();
    for entry in &list.entries {
        let ports = entry
            .ports
            .map(|it| to_ports(it, Destination))
            .unwrap_or_default();
        let to = match &entry.to {
            Where::Any => Some(Vec::new()),
            Where::Lan => Some(vec![in_lan(family, Destination)]),
            Where::Internet => Some(vec![not_in_lan(family, Destination)]),
            Where::Subnet(subnet) => within(family, Destination, *subnet),
            Where::Domain(domain) => {
                rules.extend(domain_rules(domain, &ports, family));
                continue;
            }
        };
        rules.extend(to.map(|to| allow("entry", &[&ports, &to])));
    }
    rules
}
