//! Keeps containers away from the store, which may trust the address that NAT gives them.
//!
//! The rules are the same on every host, and the endpoints are set elements. The drop rules run
//! before all DNAT, so they also cover a store behind a published port, and they see only the first
//! packet of a connection.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use ipnetwork::IpNetwork;

use super::store_endpoints::StoreEndpoints;
use crate::nft::{build_unhooked_chain, link_local_subnets, match_ifname, rule};
use crate::underlay_firewall::desired::TENANT_MARKER_TTL;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_plan::router::names::UPLINK_IFNAME_PATTERN;
use netpipe_sys::firewall::NftExpr::{self, Drop, Jump, Within};
use netpipe_sys::firewall::PacketSide::{Destination, Source};
use netpipe_sys::firewall::{
    IpFamily, L4Protocol, NftChain, NftDataType, NftRule, NftSet, NftTableSnapshot, NftValue,
    SetElement, SetKeyField,
};

/// The chain's name, and the start of each set's name.
const STORE: &str = "store";
const LOCAL_PORTS_SET: &str = "store_local";
const UNRESOLVED_PORTS_SET: &str = "store_unresolved";
const FABRIC_PORTS_SET: &str = "store_fabric";

const TCP: NftValue = NftValue::Protocol(L4Protocol::Tcp as u8);

pub(crate) fn build_nft_sets() -> Vec<NftSet> {
    let port_key = [NftDataType::Protocol, NftDataType::Port];
    let mut sets = Vec::new();
    for family in IpFamily::ALL {
        let key = [&[NftDataType::Address(family)], &port_key[..]].concat();
        let name = NftSet::name_with_family_suffix(STORE, family);
        sets.push(NftSet::new(name, &key, &[]));
    }
    for name in [LOCAL_PORTS_SET, UNRESOLVED_PORTS_SET, FABRIC_PORTS_SET] {
        sets.push(NftSet::new(name, &port_key, &[]));
    }
    sets
}

fn build_destination_port_set_match(set: &str) -> NftExpr {
    let key = vec![SetKeyField::Protocol, SetKeyField::Port(Destination)];
    NftExpr::In(set.into(), key)
}

pub(crate) fn build_drop_chain() -> NftChain {
    let comment = "netpipe's store";
    let mut rules = Vec::new();
    for family in IpFamily::ALL {
        let address = SetKeyField::Address(family, Destination);
        let key = vec![address, SetKeyField::Protocol, SetKeyField::Port(Destination)];
        let set = NftSet::name_with_family_suffix(STORE, family);
        rules.push(rule!(comment => NftExpr::In(set, key), Drop));
    }
    rules.push(
        rule!(comment => build_destination_port_set_match(LOCAL_PORTS_SET), NftExpr::ToLocal, Drop),
    );
    rules.push(
        rule!("the store's name does not resolve" => build_destination_port_set_match(UNRESOLVED_PORTS_SET), Drop),
    );
    build_unhooked_chain(STORE, rules)
}

/// Builds the rules that send containers' new connections to the drop chain. A bridge may also carry
/// other hosts, so only the subnets of its NAT networks count.
pub(super) fn build_jumps_to_store_drop_chain(nat_subnets: &[(&str, IpNetwork)]) -> Vec<NftRule> {
    let from_tenant = match_ifname(Source, UPLINK_IFNAME_PATTERN);
    let mut rules = vec![rule!("containers" => from_tenant, Jump(STORE))];

    let [_ipv4, ipv6_link_local] = link_local_subnets();
    let mut sources = BTreeSet::from_iter(nat_subnets.iter().copied());
    sources.extend(nat_subnets.iter().map(|&(bridge, _)| (bridge, ipv6_link_local)));
    for (bridge, subnet) in sources {
        let from_bridge = match_ifname(Source, bridge);
        rules.push(rule!("containers" => from_bridge, Within(Source, subnet), Jump(STORE)));
    }
    rules
}

/// Builds the `forward` rule that marks a NAT network's packets for the ports of a fabric's own
/// store. Each host of the fabric drops them, at any of its addresses, and other machines do not.
pub(super) fn build_store_packet_ttl_mark_rule(bridge: &str, subnet: IpNetwork) -> NftRule {
    let from_bridge = match_ifname(Source, bridge);
    let to_port = build_destination_port_set_match(FABRIC_PORTS_SET);
    let mark = NftExpr::SetHops(IpFamily::from_ip(subnet.ip()), TENANT_MARKER_TTL);
    rule!("the fabric's store" => to_port, from_bridge, Within(Source, subnet), mark)
}

/// Like `build_store_packet_ttl_mark_rule`, but for all packets that match `from`.
pub(crate) fn build_store_ttl_mark_rules_for_link(from: &NftExpr) -> [NftRule; 2] {
    IpFamily::ALL.map(|family| {
        let mark = NftExpr::SetHops(family, TENANT_MARKER_TTL);
        rule!("the fabric's store" => from.clone(), build_destination_port_set_match(FABRIC_PORTS_SET), mark)
    })
}

/// Returns the set elements for the host's store. Resolves names, which may take seconds.
pub(crate) fn build_set_elements(
    ctx: &Context,
    existing: Option<&NftTableSnapshot>,
) -> Result<Vec<SetElement>> {
    let closed = existing.into_iter().flat_map(list_existing_store_set_elements);
    let closed = Vec::from_iter(closed.filter_map(|element| parse_address_element(&element)));
    let endpoints = StoreEndpoints::find(ctx, &closed)?;

    let mut elements = Vec::new();
    for address in endpoints.addresses {
        let set = NftSet::name_with_family_suffix(STORE, IpFamily::from_ip(address.ip()));
        let ip = NftValue::Address(address.ip());
        let key = [ip, TCP, NftValue::Port(address.port())];
        elements.push(SetElement::new(set, &key, &[]));
    }
    for (set, ports) in [
        (LOCAL_PORTS_SET, endpoints.local_ports),
        (UNRESOLVED_PORTS_SET, endpoints.unresolved_ports),
        (FABRIC_PORTS_SET, endpoints.fabric_ports),
    ] {
        let build_element = |port| SetElement::new(set, &[TCP, NftValue::Port(port)], &[]);
        elements.extend(ports.into_iter().map(build_element));
    }
    Ok(elements)
}

pub(crate) fn list_existing_store_set_elements(
    table: &NftTableSnapshot,
) -> impl Iterator<Item = SetElement> {
    let elements = table.elements.iter();
    elements.filter(|element| element.set.starts_with(STORE)).cloned()
}

fn parse_address_element(element: &SetElement) -> Option<SocketAddr> {
    match element.key[..] {
        [NftValue::Address(ip), _, NftValue::Port(port)] => Some((ip, port).into()),
        _ => None,
    }
}
