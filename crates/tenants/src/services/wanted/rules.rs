//! The chains of the table. All belong to NAT, so only the first packet of a connection passes them.

use super::TABLE;
use super::maps::{Kind, Maps, hairpins};
use crate::rules::{link, other, rule, table};
use netpipe_plan::router::names::UPLINK;
use netpipe_spec::StoreId;
use netpipe_sys::firewall::End::{Destination, Source};
use netpipe_sys::firewall::{
    At, Element, Family, Field, NftChain, NftRule, NftTable, Pieces, Set, Term, Transport, Type,
    Value, Verdict,
};

const CHOOSE: &str = "choose";
const ITSELF: &str = "itself";

/// Behind the chain `publish` of the router's own table, so that a container keeps a port which every host should open.
const DSTNAT: i32 = -104;

/// Before that table's chain `translate`.
const SRCNAT: i32 = 90;

/// The beginning of the name of each chain for a number of backends.
const STEM: &str = "one_of_";

pub fn layout(store: StoreId) -> NftTable {
    let maps = Maps::all().flat_map(|maps| [maps.counts(), maps.backends(), maps.holders()]);
    let others = Family::ALL.map(hairpins).into_iter().chain([chains()]);
    let base = |name, at, priority| NftChain {
        is_nat: true,
        ..NftChain::base(name, at, priority, Vec::new())
    };
    let choose = base(CHOOSE, At::Prerouting, DSTNAT);
    let itself = base(ITSELF, At::Postrouting, SRCNAT);
    NftTable {
        is_patched: true,
        sets: maps.chain(others).collect(),
        ..table(TABLE, store, vec![choose, itself])
    }
}

/// The maps of the ports that backends of this host share.
pub fn shared_sets() -> impl Iterator<Item = Set> {
    let all = Maps::all().filter(|maps| maps.kind == Kind::Port);
    all.flat_map(|maps| [maps.counts(), maps.backends(), maps.holders()])
}

/// The chain for each number of backends. If fronts led to chains themselves, the kernel would check the jumps of
/// all fronts at each change of one (`nft_lookup_validate`).
fn chains() -> Set {
    Set::new("chains", &[Type::Number], &[Type::Verdict])
}

/// Only ports are reached from outside: the router lets in whatever is translated.
fn way(maps: Maps) -> Term {
    match maps.has_ports() {
        true => link(Source, UPLINK),
        false => other(Source, UPLINK),
    }
}

/// Translates to one of the first so many backends of a packet's front.
fn draw(why: &'static str, count: u32) -> impl Iterator<Item = NftRule> {
    Maps::all().map(move |maps| {
        let key = [maps.fields(), vec![Field::Random(count)]].concat();
        let dnat = match maps.has_ports() {
            true => Term::DnatMap(maps.family, maps.backends().name, key),
            false => Term::DnatAddressMap(maps.family, maps.backends().name, key),
        };
        rule!(why => way(maps), dnat)
    })
}

/// The chains that every table has.
pub fn frame() -> Pieces {
    let count = |maps: Maps| {
        let mut terms = vec![way(maps)];
        terms.extend(maps.has_ports().then_some(Term::IsFamily(maps.family)));
        terms.push(Term::MarkMap(maps.counts().name, maps.fields()));
        terms.push(Term::VerdictMap(chains().name, vec![Field::Mark]));
        let why = "the number of backends";
        NftRule { why, terms }
    };
    // A change may come between a packet's two lookups, and leave its position empty.
    let choose = Maps::all().map(count).chain(draw("amid a change", 1));
    let itself = Family::ALL.map(|family| {
        let key = [Source, Destination].map(|end| Field::Address(family, end));
        let is_own = Term::In(hairpins(family).name, key.into());
        rule!("a backend that gets itself" => is_own, Term::SnatToDestination(family))
    });
    let chains = [
        (CHOOSE.into(), choose.collect()),
        (ITSELF.into(), itself.into()),
    ];
    Pieces {
        chains: chains.into(),
        ..Pieces::default()
    }
}

/// The chain for the fronts with so many backends, and the element that leads to it with its map.
pub fn spreading(count: u32) -> ((String, Vec<NftRule>), (Set, Element)) {
    let mut rules = vec![rule!("the mark was the number" => Term::ClearMark)];
    if count == 0 {
        let tcp = Term::Protocol(Transport::Tcp as u8);
        rules.push(rule!("no backend" => tcp, Term::Reset));
        // The last rule is for a kernel that cannot reject.
        rules.extend([Term::Refuse, Term::Drop].map(|end| rule!("no backend" => end)));
    } else {
        rules.extend(draw("any backend", count));
    }
    let (name, map) = (format!("{STEM}{count}"), chains());
    let jump = Value::Verdict(Verdict::Jump(name.clone()));
    let element = Element::new(&map.name, &[Value::Number(count)], &[jump]);
    ((name, rules), (map, element))
}

/// The number of backends that a chain is for.
pub(super) fn count_of(chain: &str) -> Option<u32> {
    chain.strip_prefix(STEM)?.parse().ok()
}
