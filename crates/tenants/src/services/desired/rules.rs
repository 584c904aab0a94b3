//! Builds the nftables chains with which a tenant's router balances connections.
//!
//! The chain `choose` puts the frontend's number of backends into the packet's mark, and jumps to a
//! chain such as `one_of_3`, which draws a backend. `one_of_0` refuses the connection. All are NAT
//! chains, so only the first packet of a connection passes them.

use super::TABLE_NAME;
use super::maps::{FrontendKind, FrontendNftMaps, hairpin_set};
use crate::nft::{build_table, match_ifname, match_not_ifname, rule};
use netpipe_plan::router::names::ROUTER_UPLINK_IFNAME;
use netpipe_spec::StoreId;
use netpipe_sys::firewall::PacketSide::{Destination, Source};
use netpipe_sys::firewall::{
    DesiredTableContents, IpFamily, L4Protocol, NfHook, NftChain, NftDataType, NftExpr, NftRule,
    NftSet, NftTable, NftValue, NftVerdict, SetElement, SetKeyField,
};

const BACKEND_SELECTION_CHAIN: &str = "choose";
const HAIRPIN_SNAT_CHAIN: &str = "itself";

/// The priority of the chain that selects a backend. It runs after the `publish` chain of the
/// router's main table, so that a container's published port wins over a fabric-wide port of the
/// same number.
const DSTNAT_PRIORITY: i32 = -104;

/// The priority of the hairpin SNAT chain. It runs before the `translate` chain of the router's
/// main table.
const SRCNAT_PRIORITY: i32 = 90;

/// The name prefix of the balancer chains. There is one chain for each number of backends.
const BALANCER_CHAIN_PREFIX: &str = "one_of_";

pub fn build_nft_maps_and_empty_chains(store: StoreId) -> NftTable {
    let maps = FrontendNftMaps::all_kinds_and_families().flat_map(|maps| {
        [maps.backend_count_map(), maps.backend_address_map(), maps.backend_owner_map()]
    });
    let others = IpFamily::ALL.map(hairpin_set).into_iter().chain([backend_count_verdict_map()]);

    let base = |name, hook, priority| NftChain {
        is_nat: true,
        ..NftChain::new_filter_base_chain(name, hook, priority, Vec::new())
    };
    let choose = base(BACKEND_SELECTION_CHAIN, NfHook::Prerouting, DSTNAT_PRIORITY);
    let hairpin = base(HAIRPIN_SNAT_CHAIN, NfHook::Postrouting, SRCNAT_PRIORITY);
    NftTable {
        is_patched: true,
        sets: maps.chain(others).collect(),
        ..build_table(TABLE_NAME, store, vec![choose, hairpin])
    }
}

/// Returns the nftables maps of the ports that several backends (replicas) on this host publish
/// together, on this host only.
pub fn nft_maps_for_replica_host_ports() -> impl Iterator<Item = NftSet> {
    let port_maps =
        FrontendNftMaps::all_kinds_and_families().filter(|maps| maps.kind == FrontendKind::Port);
    port_maps.flat_map(|maps| {
        [maps.backend_count_map(), maps.backend_address_map(), maps.backend_owner_map()]
    })
}

/// Returns the verdict map from a number of backends to its balancer chain.
///
/// If each frontend mapped directly to a chain, the kernel would validate the jumps of all
/// frontends whenever one changes (`nft_lookup_validate`).
fn backend_count_verdict_map() -> NftSet {
    NftSet::new("chains", &[NftDataType::Number], &[NftDataType::Verdict])
}

/// Matches the link through which a kind of frontend may be reached: a port through the uplink, and
/// a service address through any other link.
///
/// The router accepts every translated connection, so a service address would otherwise be open to
/// the outside.
fn match_iifname_for_frontend_kind(maps: FrontendNftMaps) -> NftExpr {
    if maps.is_keyed_by_port() {
        match_ifname(Source, ROUTER_UPLINK_IFNAME)
    } else {
        match_not_ifname(Source, ROUTER_UPLINK_IFNAME)
    }
}

/// Builds the rules that DNAT a packet to a random one of the first `count` backends of its
/// frontend.
fn build_random_dnat_rules(comment: &'static str, count: u32) -> impl Iterator<Item = NftRule> {
    FrontendNftMaps::all_kinds_and_families().map(move |maps| {
        let key = [maps.key_fields(), vec![SetKeyField::Random(count)]].concat();
        let dnat = if maps.is_keyed_by_port() {
            NftExpr::DnatMap(maps.family, maps.backend_address_map().name, key)
        } else {
            NftExpr::DnatAddressMap(maps.family, maps.backend_address_map().name, key)
        };
        rule!(comment => match_iifname_for_frontend_kind(maps), dnat)
    })
}

pub fn build_dnat_and_hairpin_chains() -> DesiredTableContents {
    let chains = [
        (BACKEND_SELECTION_CHAIN.into(), build_backend_selection_rules()),
        (HAIRPIN_SNAT_CHAIN.into(), IpFamily::ALL.map(build_hairpin_snat_rule).into()),
    ];
    DesiredTableContents { chains: chains.into(), ..DesiredTableContents::default() }
}

fn build_backend_selection_rules() -> Vec<NftRule> {
    let mut rules =
        Vec::from_iter(FrontendNftMaps::all_kinds_and_families().map(build_balancer_jump_rule));
    // Fall back to the first backend: the table may change between a packet's two lookups, and
    // leave the chosen position empty.
    let first_backend_only = 1;
    rules.extend(build_random_dnat_rules("amid a change", first_backend_only));
    rules
}

/// Builds the rule that stores a frontend's number of backends in the packet's mark, and jumps to
/// the balancer chain for that number.
fn build_balancer_jump_rule(maps: FrontendNftMaps) -> NftRule {
    let mut terms = vec![match_iifname_for_frontend_kind(maps)];
    if maps.is_keyed_by_port() {
        terms.push(NftExpr::IsFamily(maps.family));
    }
    terms.push(NftExpr::MarkMap(maps.backend_count_map().name, maps.key_fields()));
    terms.push(NftExpr::VerdictMap(backend_count_verdict_map().name, vec![SetKeyField::Mark]));
    NftRule { description: "the number of backends", terms }
}

/// Builds the rule for a backend that connects to its own service and is itself picked (a hairpin).
/// The source becomes the service's address, because the backend would drop a packet from its own
/// address.
fn build_hairpin_snat_rule(family: IpFamily) -> NftRule {
    let key = [Source, Destination].map(|side| SetKeyField::Address(family, side));
    let is_hairpin = NftExpr::In(hairpin_set(family).name, key.into());
    rule!("a backend that gets itself" => is_hairpin, NftExpr::SnatToDestination(family))
}

/// Returns the balancer chain for frontends with `count` backends, and the verdict map with the
/// element that jumps to the chain.
pub fn build_balancer_chain(count: u32) -> ((String, Vec<NftRule>), (NftSet, SetElement)) {
    // Clear the packet's mark, which served only to select this chain by the number of backends.
    let mut rules = vec![rule!("the mark was the number" => NftExpr::ClearMark)];
    if count == 0 {
        let tcp = NftExpr::Protocol(L4Protocol::Tcp as u8);
        rules.push(rule!("no backend" => tcp, NftExpr::Reset));
        // The final drop rule is for a kernel that cannot reject.
        rules
            .extend([NftExpr::Refuse, NftExpr::Drop].map(|verdict| rule!("no backend" => verdict)));
    } else {
        rules.extend(build_random_dnat_rules("any backend", count));
    }

    let name = format!("{BALANCER_CHAIN_PREFIX}{count}");
    let map = backend_count_verdict_map();
    let jump = NftValue::Verdict(NftVerdict::Jump(name.clone()));
    let element = SetElement::new(&map.name, &[NftValue::Number(count)], &[jump]);
    ((name, rules), (map, element))
}

pub(super) fn backend_count_in_chain_name(chain: &str) -> Option<u32> {
    chain.strip_prefix(BALANCER_CHAIN_PREFIX)?.parse().ok()
}
