//! The chains of the table. All belong to NAT, so only the first packet of a connection passes them.

use super::TABLE_NAME;
use super::maps::{FrontendKind, FrontendNftMaps, hairpin_set};
use crate::nft::{build_table, match_ifname, match_not_ifname, rule};
use netpipe_plan::router::names::ROUTER_UPLINK_IFNAME;
use netpipe_spec::StoreId;
use netpipe_sys::firewall::PacketSide::{Destination, Source};
use netpipe_sys::firewall::{
    DesiredChainsAndElements, IpFamily, L4Protocol, NfHook, NftChain, NftDataType, NftExpr,
    NftRule, NftSet, NftTable, NftValue, NftVerdict, SetElement, SetKeyField,
};

const BACKEND_SELECTION_CHAIN: &str = "choose";
const HAIRPIN_SNAT_CHAIN: &str = "itself";

/// Behind the chain `publish` of the router's own table, so that a container keeps a port which every host should open.
const DSTNAT_PRIORITY: i32 = -104;

/// Before that table's chain `translate`.
const SRCNAT_PRIORITY: i32 = 90;

/// The beginning of the name of each chain for a number of backends.
const BALANCER_CHAIN_PREFIX: &str = "one_of_";

pub fn build_nft_maps_and_empty_chains(store: StoreId) -> NftTable {
    let maps = FrontendNftMaps::all_kinds_and_families().flat_map(|maps| {
        [
            maps.backend_count_map(),
            maps.backend_address_map(),
            maps.backend_owner_map(),
        ]
    });
    let others = IpFamily::ALL
        .map(hairpin_set)
        .into_iter()
        .chain([backend_count_verdict_map()]);
    let base = |name, at, priority| NftChain {
        is_nat: true,
        ..NftChain::new_base(name, at, priority, Vec::new())
    };
    let choose = base(BACKEND_SELECTION_CHAIN, NfHook::Prerouting, DSTNAT_PRIORITY);
    let itself = base(HAIRPIN_SNAT_CHAIN, NfHook::Postrouting, SRCNAT_PRIORITY);
    NftTable {
        is_patched: true,
        sets: maps.chain(others).collect(),
        ..build_table(TABLE_NAME, store, vec![choose, itself])
    }
}

/// The maps of the ports that backends of this host share.
pub fn nft_maps_for_replica_host_ports() -> impl Iterator<Item = NftSet> {
    let all =
        FrontendNftMaps::all_kinds_and_families().filter(|maps| maps.kind == FrontendKind::Port);
    all.flat_map(|maps| {
        [
            maps.backend_count_map(),
            maps.backend_address_map(),
            maps.backend_owner_map(),
        ]
    })
}

/// The chain for each number of backends. If fronts led to chains themselves, the kernel would check the jumps of
/// all fronts at each change of one (`nft_lookup_validate`).
fn backend_count_verdict_map() -> NftSet {
    NftSet::new("chains", &[NftDataType::Number], &[NftDataType::Verdict])
}

/// Only ports are reached from outside: the router lets in whatever is translated.
fn match_iifname_for_frontend_kind(maps: FrontendNftMaps) -> NftExpr {
    if maps.is_keyed_by_port() {
        match_ifname(Source, ROUTER_UPLINK_IFNAME)
    } else {
        match_not_ifname(Source, ROUTER_UPLINK_IFNAME)
    }
}

/// Translates to one of the first so many backends of a packet's front.
fn build_random_dnat_rules(why: &'static str, count: u32) -> impl Iterator<Item = NftRule> {
    FrontendNftMaps::all_kinds_and_families().map(move |maps| {
        let key = [maps.key_fields(), vec![SetKeyField::Random(count)]].concat();
        let dnat = if maps.is_keyed_by_port() {
            NftExpr::DnatMap(maps.family, maps.backend_address_map().name, key)
        } else {
            NftExpr::DnatAddressMap(maps.family, maps.backend_address_map().name, key)
        };
        rule!(why => match_iifname_for_frontend_kind(maps), dnat)
    })
}

/// The chains that every table has.
pub fn build_dnat_and_hairpin_chains() -> DesiredChainsAndElements {
    let count = |maps: FrontendNftMaps| {
        let mut terms = vec![match_iifname_for_frontend_kind(maps)];
        terms.extend(
            maps.is_keyed_by_port()
                .then_some(NftExpr::IsFamily(maps.family)),
        );
        terms.push(NftExpr::MarkMap(
            maps.backend_count_map().name,
            maps.key_fields(),
        ));
        terms.push(NftExpr::VerdictMap(
            backend_count_verdict_map().name,
            vec![SetKeyField::Mark],
        ));
        let why = "the number of backends";
        NftRule { why, terms }
    };
    // A change may come between a packet's two lookups, and leave its position empty.
    let choose = FrontendNftMaps::all_kinds_and_families()
        .map(count)
        .chain(build_random_dnat_rules("amid a change", 1));
    let itself = IpFamily::ALL.map(|family| {
        let key = [Source, Destination].map(|end| SetKeyField::Address(family, end));
        let is_own = NftExpr::In(hairpin_set(family).name, key.into());
        rule!("a backend that gets itself" => is_own, NftExpr::SnatToDestination(family))
    });
    let chains = [
        (BACKEND_SELECTION_CHAIN.into(), choose.collect()),
        (HAIRPIN_SNAT_CHAIN.into(), itself.into()),
    ];
    DesiredChainsAndElements {
        chains: chains.into(),
        ..DesiredChainsAndElements::default()
    }
}

/// The chain for the fronts with so many backends, and the element that leads to it with its map.
pub fn build_balancer_chain(count: u32) -> ((String, Vec<NftRule>), (NftSet, SetElement)) {
    let mut rules = vec![rule!("the mark was the number" => NftExpr::ClearMark)];
    if count == 0 {
        let tcp = NftExpr::Protocol(L4Protocol::Tcp as u8);
        rules.push(rule!("no backend" => tcp, NftExpr::Reset));
        // The last rule is for a kernel that cannot reject.
        rules.extend([NftExpr::Refuse, NftExpr::Drop].map(|end| rule!("no backend" => end)));
    } else {
        rules.extend(build_random_dnat_rules("any backend", count));
    }
    let name = format!("{BALANCER_CHAIN_PREFIX}{count}");
    let map = backend_count_verdict_map();
    let jump = NftValue::Verdict(NftVerdict::Jump(name.clone()));
    let element = SetElement::new(&map.name, &[NftValue::Number(count)], &[jump]);
    ((name, rules), (map, element))
}

/// The number of backends that a chain is for.
pub(super) fn backend_count_in_chain_name(chain: &str) -> Option<u32> {
    chain.strip_prefix(BALANCER_CHAIN_PREFIX)?.parse().ok()
}
