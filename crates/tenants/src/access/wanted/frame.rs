//! The parts of the table that belong to no attachment: its sets, the chains that find a packet's list, and the
//! lists of networks.

use ipnetwork::IpNetwork;

use super::lan::{Lan, host_set, lan_set};
use super::learnt::learnt_set;
use super::lists::{compile, selves_set};
use super::members::{index_set, names_set};
use super::notes::{ending_chains, noted_sets, noting_chains, quota_set};
use super::{Direction, TABLE, chain_name, crossing, first_syn, goto, icmp, list_map};
use crate::ports::ingress;
use crate::rules::{FILTER, chain, link, other, rule, table};
use crate::served::Networks;
use netpipe_plan::router::names;
use netpipe_spec::{StoreId, TenantName};
use netpipe_sys::firewall::End::{Destination, Source};
use netpipe_sys::firewall::{
    At, Connection, Family, Field, NftRule, NftTable, Pieces, Set, Term, remembering,
};

const BASE: &str = "forward";
const JUDGE: &str = "judge";
const LEAVING: &str = "leaving";

/// Behind the router's `forward`, so that a packet which isolation stops is not noted.
const PRIORITY: i32 = FILTER + 10;

pub fn layout(store: StoreId) -> NftTable {
    let base = chain(BASE, At::Forward, PRIORITY, base_rules());
    NftTable {
        is_patched: true,
        sets: sets(),
        ..table(TABLE, store, vec![base])
    }
}

/// Only a server's list `in` allows a whole connection. Its verdict follows from the addresses and the table, unless a
/// new route leads the connection to the uplink, where the client's list `out` decides.
fn base_rules() -> Vec<NftRule> {
    remembering(JUDGE, other(Destination, names::UPLINK))
}

fn sets() -> Vec<Set> {
    let mut all = Vec::from_iter(frame_sets().chain(noted_sets()));
    for family in Family::ALL {
        all.extend(Direction::BOTH.map(|direction| list_map(direction, family)));
        all.extend([names_set(family), index_set(family)]);
        all.extend([learnt_set(family), quota_set(family), selves_set(family)]);
    }
    all
}

/// The sets whose elements [`frame`] has.
pub fn frame_sets() -> impl Iterator<Item = Set> {
    let both = |family| [lan_set(family), host_set(family)];
    Family::ALL.into_iter().flat_map(both)
}

/// The number of chains and sets in a table without any list.
pub fn bare_size() -> usize {
    [BASE, JUDGE, LEAVING].len()
        + crossing::CHAINS
        + ending_chains().len()
        + noting_chains().len()
        + sets().len()
}

/// All that an attachment's lists depend on to stop a packet. The chains of the `kept` subnets exist, and only get
/// their jumps.
pub fn frame(
    served: &Networks,
    tenant: &TenantName,
    lan: &Lan,
    kept: &[(Direction, IpNetwork)],
) -> Pieces {
    let mut pieces = Pieces {
        chains: ending_chains(),
        elements: lan.elements().into_iter().collect(),
    };
    let (mut inbound, mut outbound) = (sorting(), Vec::new());
    inbound.extend(own_lists(Direction::In));
    outbound.extend(own_lists(Direction::Out));
    let mut defaults = Vec::new();
    for (_, spec) in served.networks_of(tenant) {
        let lists = (spec.inbound.as_ref(), spec.outbound.as_ref());
        for subnet in &spec.subnets {
            for (direction, rules) in compile(served.tenant(tenant), lists, Family::of(subnet.ip()))
            {
                defaults.push((direction, *subnet));
                pieces.chains.insert(chain_name(direction, subnet), rules);
            }
        }
    }
    defaults.extend(kept);
    let guarded = defaults.iter().filter(|it| it.0 == Direction::In);
    pieces
        .chains
        .extend(crossing::chains(guarded.map(|it| it.1)));
    for (direction, subnet) in defaults {
        let within = Term::Connection(Connection::Within(direction.guarded(), subnet));
        let default = rule!("a network's list" => within, goto(chain_name(direction, subnet)));
        match direction {
            Direction::In => inbound.push(default),
            Direction::Out => outbound.push(default),
        }
    }
    outbound.push(rule!("no list" => Term::Accept));
    let chains = [(BASE, base_rules()), (JUDGE, inbound), (LEAVING, outbound)];
    pieces
        .chains
        .extend(chains.map(|(name, rules)| (name.into(), rules)));
    pieces
}

/// Leaves only the connections whose server is behind this router. All other packets get their verdict here or in
/// `leaving`, so their connections are judged at each packet.
fn sorting() -> Vec<NftRule> {
    let related = || Term::Connection(Connection::Related);
    let errors = |family| rule!("errors" => related(), Term::Protocol(icmp(family)), Term::Accept);
    let mut rules = Vec::from(Family::ALL.map(errors));
    // Such a packet has no client and no server, so it would miss every list.
    rules.push(rule!("no connection" => Term::Connection(Connection::Untracked), Term::Drop));
    let overlay = names::overlay();
    // The other host has tracked its sender as the client, so neither host would judge this connection.
    let answer = Term::Connection(Connection::SentBy(Destination));
    let (far, [tcp, syn]) = (link(Source, overlay.as_str()), first_syn());
    rules.push(rule!("simultaneous open" => answer, far, tcp, syn, Term::Drop));
    rules.extend(crossing::sorting());
    for (why, name, verdict) in [
        ("leaves the tenant", names::UPLINK, goto(LEAVING.into())),
        ("the server's host decides", overlay.as_str(), Term::Accept),
    ] {
        for (sender, end) in [(Source, Destination), (Destination, Source)] {
            let sent = Term::Connection(Connection::SentBy(sender));
            rules.push(rule!(why => sent, link(end, name), verdict.clone()));
        }
    }
    // Also at an answer, because the connection may be older than the table.
    for end in [Source, Destination] {
        let sent = Term::Connection(Connection::SentBy(end));
        let mark = Term::Connection(Connection::SetMark(ingress::OUTSIDE));
        rules.push(rule!("published ports" => sent, link(end, names::UPLINK), mark));
    }
    rules.extend(Family::ALL.map(|family| {
        let ends = [Source, Destination].map(|end| Field::Peer(family, end));
        rule!("a backend to itself" => Term::In(selves_set(family).name, ends.into()), Term::Accept)
    }));
    rules
}

fn own_lists(direction: Direction) -> [NftRule; 2] {
    Family::ALL.map(|family| {
        let key = vec![Field::Peer(family, direction.guarded())];
        rule!("a container's list" => Term::VerdictMap(list_map(direction, family).name, key))
    })
}
