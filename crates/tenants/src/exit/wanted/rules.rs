//! The host's nftables table for tenants with an exit.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::Outbound;
use crate::rules::{self, FILTER, FIRST_SRCNAT, LEAVING, RAW, branch, chain, link, rule};
use crate::served::nat::Nat;
use netpipe_plan::router::names::UPLINKS;
use netpipe_spec::StoreId;
use netpipe_sys::exit_rule::MARK;
use netpipe_sys::firewall::End::{Destination, Source};
use netpipe_sys::firewall::Term::{self, Accept, Drop, Jump, Translated};
use netpipe_sys::firewall::{
    At, Connection, Element, Family, Field, NftChain, NftRule, NftTable, Set, Transport, Type,
    Value,
};

pub const TABLE: &str = "netpipe-exit";

/// The uplinks of the tenants with an exit.
const TENANTS: &str = "tenants";

/// Each of these uplinks with its source address.
const SOURCES: &str = "sources";

const ON_HOST: &str = "on_host";

/// Behind the translation of the destination and wg-quick's marks, and before firewalld's check of the reverse path.
const STEERING: i32 = -90;

/// The offset of TCP's flags, and the bit of SYN (RFC 9293 section 3.1).
const SYN: (u32, u8) = (13, 0x02);

/// The uplink that an element of the table is about.
pub fn uplink_of(element: &Element) -> Option<&str> {
    match element.key.first()? {
        Value::Link(name) => Some(name),
        _ => None,
    }
}

fn others() -> NftRule {
    rule!("no tenant with an exit" => Term::NotIn(TENANTS.into(), vec![Field::Link(Source)]), Accept)
}

fn answers() -> NftRule {
    rule!("answers of published ports" => Term::Connection(Connection::SentBy(Destination)), Accept)
}

fn ports() -> NftRule {
    rule!("published ports" => Translated, Jump(ON_HOST))
}

fn came_by_exit() -> Term {
    Term::Connection(Connection::HasBits(MARK))
}

fn from(tenant: &Outbound) -> Term {
    link(Source, tenant.uplink().as_str())
}

/// Marks the packets that the tenant's own routing table is for. Those that arrive by the exit get the mark too,
/// because `rp_filter` looks up their way back.
fn steer(all: &[Outbound]) -> Vec<NftRule> {
    let mark = || Term::AddMark(MARK);
    let arrival = |tenant: &Outbound| {
        let by = link(Source, tenant.bound()?.link.as_str());
        let to = Term::Within(Destination, tenant.address.into());
        let note = Term::Connection(Connection::AddBits(MARK));
        Some(rule!("arrives by the exit" => by, to, note, mark()))
    };
    let mut rules = Vec::from_iter(all.iter().filter_map(arrival));
    rules.extend([
        others(),
        rule!("the connection uses the exit" => came_by_exit(), mark(), Accept),
        answers(),
        rule!("published ports" => Translated, Accept),
        rule!("all the rest" => mark()),
    ]);
    rules
}

/// Stops everything that is not about to leave by the exit, whatever has routed it.
fn forward(all: &[Outbound]) -> Vec<NftRule> {
    let (tcp, (offset, bit)) = (Term::Protocol(Transport::Tcp as u8), SYN);
    let syn = Term::Bits(offset, vec![bit], vec![bit]);
    // A VPN's link is narrower than the container's, and many servers never learn that.
    let mut rules = vec![
        others(),
        rule!("segments that fit" => tcp, syn, Term::ClampMss),
    ];
    for tenant in all.iter().filter(|it| it.way.is_ok()) {
        let mut terms = vec![from(tenant), Term::IsFamily(Family::of(tenant.address))];
        terms.extend(tenant.bound().map(|it| link(Destination, it.link.as_str())));
        terms.push(Accept);
        let why = "the exit";
        rules.push(NftRule { why, terms });
    }
    rules.extend([
        rule!("only by the exit" => came_by_exit(), Drop),
        answers(),
        ports(),
    ]);
    // The client gets an error at once. The second rule is for a kernel that cannot reject.
    rules.extend([Term::Reject, Drop].map(|end| rule!("only by the exit" => end)));
    rules
}

fn translate(all: &[Outbound]) -> NftChain {
    let snat = |tenant: &Outbound| {
        let snat = match tenant.way.as_ref().ok()?.source {
            IpAddr::V4(ip) => Term::Snat(ip),
            IpAddr::V6(ip) => Term::Snat6(ip),
        };
        Some(rule!("the exit's address" => from(tenant), snat))
    };
    let rules = [others(), ports()].into_iter();
    let rules = rules.chain(all.iter().filter_map(snat)).collect();
    chain("translate", At::Postrouting, FIRST_SRCNAT, rules)
}

/// Stops a connection that has another translation, and all of them once the host has lost the address.
fn leaving() -> Vec<NftRule> {
    // The kernel's neighbour discovery on an uplink seems to have come by that link.
    let inward = rule!("to a router" => link(Destination, UPLINKS), Accept);
    let mut rules = vec![others(), inward, answers(), ports()];
    rules.extend(Family::ALL.map(|family| {
        let key = vec![Field::Link(Source), Field::Address(family, Source)];
        let is_exits = Term::In(Set::name_for(SOURCES, family), key);
        rule!("the exit's address" => is_exits, Term::FromLocal, Accept)
    }));
    rules.push(rule!("only with the exit's address" => Drop));
    rules
}

/// Accepts the packets for this host's own containers, which do not leave it.
fn on_host(nat: &Nat) -> Vec<NftRule> {
    let bridges = nat.gateways.iter().map(|(_, bridge, _)| bridge.as_str());
    let all = BTreeSet::from_iter(bridges.chain([UPLINKS, "docker*", "br-*", "podman*"]));
    let accept = |name| rule!("containers of this host" => link(Destination, name), Accept);
    all.into_iter().map(accept).collect()
}

pub fn table(all: &[Outbound], nat: &Nat, store: StoreId) -> NftTable {
    let is_tenants = Term::In(TENANTS.into(), vec![Field::Link(Source)]);
    let unseal =
        rule!("these frames are not forwarded without this table" => is_tenants, Term::TakeAsOwn);
    let chains = vec![
        chain("unseal", At::Prerouting, RAW, vec![unseal]),
        chain("steer", At::Prerouting, STEERING, steer(all)),
        chain("forward", At::Forward, FILTER, forward(all)),
        translate(all),
        chain("leaving", At::Postrouting, LEAVING, leaving()),
        branch(ON_HOST, on_host(nat)),
    ];
    let mut table = rules::table(TABLE, store, chains);
    table.sets.push(Set::new(TENANTS, &[Type::Link], &[]));
    table.sets.extend(Family::ALL.map(|family| {
        let key = [Type::Link, Type::Address(family)];
        Set::new(Set::name_for(SOURCES, family), &key, &[])
    }));
    for tenant in all {
        let uplink = || Value::Link(tenant.uplink().to_string());
        table
            .elements
            .insert(Element::new(TENANTS, &[uplink()], &[]));
        if let Ok(way) = &tenant.way {
            let set = Set::name_for(SOURCES, Family::of(way.source));
            let key = [uplink(), Value::Address(way.source)];
            table.elements.insert(Element::new(set, &key, &[]));
        }
    }
    table
}
