//! Builds the chain that enforces the access list of one address or subnet, with rules for each
//! list entry. The "reverse check" runs a packet through a list with client and server swapped, for
//! connections in which both ends may have sent first.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::deny_log::UnmatchedPacketAction;
use super::lan::{
    HOST_LOOPBACK_SNAT_ADDRESS, all_tenant_router_uplinks_subnet, host_address_set, match_in_lan,
    match_not_in_lan,
};
use super::member_names::match_member_name;
use super::resolved_ips::build_domain_accept_rules;
use super::{
    AccessDirection, address_to_chain_map, chain_name_for_ip_or_subnet, goto_verdict,
    icmp_protocol_number, simultaneous_open,
};
use crate::managed_network::{ManagedNetworks, TenantNameAndManagedNetworks};
use crate::nft::rule;
use crate::ports::desired::to_l4_protocol;
use crate::ports::ingress;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::access::{
    InboundList, InboundSource, OutboundDestination, OutboundList, PortRange,
};
use netpipe_spec::{NetworkSpec, PortProtocol};
use netpipe_sys::firewall::PacketSide::{self, Destination, Source};
use netpipe_sys::firewall::{
    ConntrackExpr, DesiredChainsAndElements, IpFamily, NftDataType, NftExpr, NftRule, NftSet,
    NftTableSnapshot, NftValue, NftVerdict, SetElement, SetKeyField,
};

/// Returns the set that holds each local backend's address twice, as client and as server. The set
/// detects a backend that connects to itself, because nftables cannot compare two fields of a
/// packet.
pub(super) fn backend_hairpin_set(family: IpFamily) -> NftSet {
    let key = [NftDataType::Address(family); 2];
    NftSet::new(NftSet::name_with_family_suffix("selves", family), &key, &[])
}

/// Returns the keys that `ip` may have in the two address-to-chain maps and in the backend hairpin
/// set.
pub fn nft_set_keys_for_address(ip: IpAddr) -> [(NftSet, Vec<NftValue>); 3] {
    let family = IpFamily::from_ip(ip);
    let key = |parts| vec![NftValue::Address(ip); parts];
    let [inbound, outbound] =
        AccessDirection::BOTH.map(|direction| (address_to_chain_map(direction, family), key(1)));
    [inbound, outbound, (backend_hairpin_set(family), key(2))]
}

/// Parses the name of an access list's chain into its direction and its address or subnet, as text.
pub(super) fn parse_chain_direction_and_address(chain: &str) -> Option<(AccessDirection, String)> {
    let (prefix, address) = chain.split_once('-')?;
    let direction = AccessDirection::BOTH
        .into_iter()
        .find(|direction| direction.as_str() == prefix)?;
    Some((direction, address.replace('_', ":")))
}

/// Returns the names of the inbound and outbound chains that `ip` may have.
pub fn chain_names_for_address(ip: IpAddr) -> [String; 2] {
    AccessDirection::BOTH.map(|direction| chain_name_for_ip_or_subnet(direction, ip))
}

/// Adds the chains for one address of a local attachment to `ruleset`. A network's default lists
/// apply by subnet, so only an address outside the network's subnets needs a copy of them.
pub fn add_desired_chains_for_attachment_ip(
    ruleset: &mut DesiredChainsAndElements,
    managed_networks: &ManagedNetworks,
    record: &AttachmentRecord,
    ip: IpAddr,
) {
    let Some(tenant) = &record.tenant else {
        return;
    };

    // Select the lists that need a chain for this address.
    let network = record
        .network
        .as_ref()
        .and_then(|name| managed_networks.networks.get(name));
    let is_outside_subnets =
        network.is_some_and(|spec| !spec.subnets.iter().any(|subnet| subnet.contains(ip)));
    let defaults = network
        .map(NetworkSpec::default_access_lists)
        .unwrap_or_default();
    let effective = record.own_access_lists().with_defaults(defaults);
    let needs_inbound_chain = is_outside_subnets || record.inbound.is_some();
    let needs_outbound_chain = is_outside_subnets || record.outbound.is_some();
    let lists = (
        effective.inbound.as_ref().filter(|_| needs_inbound_chain),
        effective.outbound.as_ref().filter(|_| needs_outbound_chain),
    );

    // Let a backend connect to itself through its service.
    let family = IpFamily::from_ip(ip);
    if record.backend.is_some() {
        let key = [ip; 2].map(NftValue::Address);
        let hairpin_element = SetElement::new(backend_hairpin_set(family).name, &key, &[]);
        ruleset.elements.insert(hairpin_element);
    }

    // Add each list's chain, and the map element that leads to the chain.
    for (direction, rules) in
        access_lists_to_nft_rules(managed_networks.for_tenant(tenant), lists, family)
    {
        let chain = chain_name_for_ip_or_subnet(direction, ip);
        let verdict = NftValue::Verdict(NftVerdict::Goto(chain.clone()));
        let map = address_to_chain_map(direction, family).name;
        ruleset
            .elements
            .insert(SetElement::new(map, &[NftValue::Address(ip)], &[verdict]));
        ruleset.chains.insert(chain, rules);
    }
}

/// Keeps an address's copies of its network's default lists if the network's record is lost or
/// unreadable. Removes those chains from `snapshot`, so that the patch does not delete them.
/// Returns whether there were any such chains.
pub fn preserve_lost_network_chains(
    snapshot: &mut NftTableSnapshot,
    managed_networks: &ManagedNetworks,
    record: &AttachmentRecord,
    ip: IpAddr,
) -> bool {
    let network = record.network.as_ref();
    if network.is_none_or(|name| managed_networks.networks.contains_key(name)) {
        return false;
    }

    let has_own_lists = [record.inbound.is_some(), record.outbound.is_some()];
    let mut has_copies = false;
    for (direction, has_own_list) in AccessDirection::BOTH.into_iter().zip(has_own_lists) {
        if has_own_list {
            continue;
        }
        let removed_chain = snapshot
            .chains
            .remove(&chain_name_for_ip_or_subnet(direction, ip));
        if removed_chain.is_some() {
            let map = address_to_chain_map(direction, IpFamily::from_ip(ip)).name;
            snapshot
                .elements
                .retain(|element| element.set != map || element.key != [NftValue::Address(ip)]);
            has_copies = true;
        }
    }
    has_copies
}

/// Returns the rules of each access list that is `Some`, with the list's direction.
pub(super) fn access_lists_to_nft_rules(
    tenant: TenantNameAndManagedNetworks<'_>,
    (inbound, outbound): (Option<&InboundList>, Option<&OutboundList>),
    family: IpFamily,
) -> Vec<(AccessDirection, Vec<NftRule>)> {
    let default_rule = |direction, is_watched| {
        let action = UnmatchedPacketAction {
            direction,
            is_watched,
        };
        rule!("all others" => goto_verdict(action.chain_name(family)))
    };

    let mut chains = Vec::new();
    if let Some(list) = inbound {
        let mut rules = build_udp_simultaneous_open_rules(tenant, list, family);
        rules.extend(inbound_list_to_nft_rules(tenant, list, family));
        rules.push(default_rule(AccessDirection::In, list.watch));
        chains.push((AccessDirection::In, rules));
    }
    if let Some(list) = outbound {
        let mut rules = outbound_list_to_nft_rules(list, family);
        rules.push(default_rule(AccessDirection::Out, list.watch));
        chains.push((AccessDirection::Out, rules));
    }
    chains
}

/// Builds a rule that accepts only the matching packet, not its whole connection.
fn build_packet_accept_rule(comment: &'static str, parts: &[&[NftExpr]]) -> NftRule {
    let mut terms = parts.concat();
    terms.push(NftExpr::Accept);
    NftRule {
        description: comment,
        terms,
    }
}

/// Builds a rule that allows the whole connection. The rule's verdict is `return`, after which the
/// base chain remembers the connection as allowed: see
/// [`netpipe_sys::firewall::build_skip_if_allowed_nft_rules`].
fn build_connection_accept_rule(comment: &'static str, parts: &[&[NftExpr]]) -> NftRule {
    let mut terms = parts.concat();
    terms.push(NftExpr::Verdict(NftVerdict::Return));
    NftRule {
        description: comment,
        terms,
    }
}

fn match_server_ports(ports: PortRange, server: PacketSide) -> Vec<NftExpr> {
    vec![
        NftExpr::Protocol(to_l4_protocol(ports.protocol) as u8),
        NftExpr::Connection(ConntrackExpr::Ports(server, ports.first, ports.last)),
    ]
}

/// Returns the expressions that match a connection whose `side` is in `subnet`, or `None` if the
/// subnet is of the other IP family.
fn subnet_match_exprs(
    family: IpFamily,
    side: PacketSide,
    subnet: IpNetwork,
) -> Option<Vec<NftExpr>> {
    if IpFamily::from_ip(subnet.ip()) != family {
        return None;
    }
    let matches_everything = subnet.prefix() == 0;
    if matches_everything {
        return Some(Vec::new());
    }
    Some(vec![NftExpr::Connection(ConntrackExpr::Within(
        side, subnet,
    ))])
}

/// Returns the alternative expression lists that match a client from `source`. `side` says which
/// side of the tracked connection the client is: `Source` normally, and `Destination` in the
/// reverse check.
fn inbound_source_to_nft_matches(
    tenant: TenantNameAndManagedNetworks<'_>,
    source: &InboundSource,
    family: IpFamily,
    side: PacketSide,
) -> Vec<Vec<NftExpr>> {
    let outside = |subnet| NftExpr::Connection(ConntrackExpr::Outside(Source, subnet));
    let via_published_port =
        |terms: &[NftExpr]| [&[ingress::match_published_port_connmark()][..], terms].concat();

    match source {
        InboundSource::Any => vec![Vec::new()],
        // Build no rule when the list is applied in reverse, to catch two containers that both sent
        // first. `lan` and `internet` clients come through a published port, and are never part of
        // such a simultaneous open.
        InboundSource::Lan | InboundSource::Internet if side == Destination => Vec::new(),
        InboundSource::Host if side == Destination => {
            vec![vec![match_member_name(family, side, "host")]]
        }
        InboundSource::Lan => vec![via_published_port(&[
            match_in_lan(family, Source),
            outside(all_tenant_router_uplinks_subnet(family)),
        ])],
        InboundSource::Internet if family == IpFamily::V4 => {
            let loopback = IpAddr::from(HOST_LOOPBACK_SNAT_ADDRESS).into();
            vec![via_published_port(&[
                match_not_in_lan(family, Source),
                outside(loopback),
            ])]
        }
        InboundSource::Internet => {
            let containers = NftExpr::Connection(ConntrackExpr::Within(
                Source,
                all_tenant_router_uplinks_subnet(family),
            ));
            vec![
                via_published_port(&[match_not_in_lan(family, Source)]),
                via_published_port(&[containers]),
            ]
        }
        InboundSource::Host => {
            let is_host_address = NftExpr::In(
                host_address_set(family).name,
                vec![SetKeyField::Peer(family, Source)],
            );
            // Match the host's address only on connections through a port published on this host.
            // Through another host's port, containers of every tenant arrive with this host's
            // address too.
            let via_local_port =
                NftExpr::Connection(ConntrackExpr::HasMark(ingress::PUBLISHED_PORT_CONNMARK));
            vec![
                vec![via_local_port, is_host_address],
                vec![match_member_name(family, side, "host")],
            ]
        }
        InboundSource::Subnet(subnet) => Vec::from_iter(subnet_match_exprs(family, side, *subnet)),
        InboundSource::Network(name) => {
            let spec = tenant.managed_networks.networks.get(name);
            let spec = spec.filter(|spec| spec.tenant.as_ref() == Some(tenant.name));
            let subnets = spec.into_iter().flat_map(|spec| &spec.subnets);
            subnets
                .filter_map(|subnet| subnet_match_exprs(family, side, *subnet))
                .collect()
        }
        InboundSource::Name(name) => vec![vec![match_member_name(family, side, name.as_str())]],
    }
}

/// Builds the rules that check a UDP connection in reverse, because both of its ends may have sent
/// first. See [`simultaneous_open`].
fn build_udp_simultaneous_open_rules(
    tenant: TenantNameAndManagedNetworks<'_>,
    list: &InboundList,
    family: IpFamily,
) -> Vec<NftRule> {
    let reverse_accept_rule = |ports: &[NftExpr], client: &[NftExpr]| {
        build_packet_accept_rule(
            "both send first",
            &[
                &[simultaneous_open::match_reverse_check_fwmark()],
                ports,
                client,
                &[simultaneous_open::clear_fwmark_expr()],
            ],
        )
    };

    if list.watch {
        return vec![reverse_accept_rule(&[], &[])];
    }

    let mut rules = Vec::new();
    for entry in &list.entries {
        let udp_ranges = entry
            .ports
            .iter()
            .filter(|range| range.protocol == PortProtocol::Udp);
        let mut ports = Vec::from_iter(udp_ranges.map(|range| match_server_ports(*range, Source)));
        if entry.ports.is_empty() {
            ports.push(Vec::new());
        }
        for client in entry
            .from
            .iter()
            .flat_map(|source| inbound_source_to_nft_matches(tenant, source, family, Destination))
        {
            rules.extend(
                ports
                    .iter()
                    .map(|ports| reverse_accept_rule(ports, &client)),
            );
        }
    }
    rules.push(simultaneous_open::goto_reverse_denied_chain_rule());
    rules
}

/// Builds the rules for an inbound list's entries. A client that may reach some ports may also send
/// ICMP, such as pings.
fn inbound_list_to_nft_rules(
    tenant: TenantNameAndManagedNetworks<'_>,
    list: &InboundList,
    family: IpFamily,
) -> Vec<NftRule> {
    let mut rules = Vec::new();
    let mut ping_rules = Vec::new();
    for entry in &list.entries {
        for client in entry
            .from
            .iter()
            .flat_map(|source| inbound_source_to_nft_matches(tenant, source, family, Source))
        {
            if entry.ports.is_empty() {
                rules.push(build_connection_accept_rule("entry", &[&client]));
                continue;
            }
            let ports = entry
                .ports
                .iter()
                .map(|range| match_server_ports(*range, Destination));
            rules.extend(
                ports.map(|ports| build_connection_accept_rule("entry", &[&ports, &client])),
            );

            let ping = build_connection_accept_rule(
                "ping",
                &[&[NftExpr::Protocol(icmp_protocol_number(family))], &client],
            );
            if !ping_rules.contains(&ping) {
                ping_rules.push(ping);
            }
        }
    }
    rules.extend(ping_rules);
    rules
}

fn outbound_list_to_nft_rules(list: &OutboundList, family: IpFamily) -> Vec<NftRule> {
    let mut rules = Vec::new();
    for entry in &list.entries {
        let ports = entry
            .ports
            .map(|range| match_server_ports(range, Destination))
            .unwrap_or_default();
        let destination_match = match &entry.to {
            OutboundDestination::Any => Some(Vec::new()),
            OutboundDestination::Lan => Some(vec![match_in_lan(family, Destination)]),
            OutboundDestination::Internet => Some(vec![match_not_in_lan(family, Destination)]),
            OutboundDestination::Subnet(subnet) => subnet_match_exprs(family, Destination, *subnet),
            OutboundDestination::Domain(domain) => {
                rules.extend(build_domain_accept_rules(domain, &ports, family));
                continue;
            }
        };
        if let Some(destination_match) = destination_match {
            rules.push(build_packet_accept_rule(
                "entry",
                &[&ports, &destination_match],
            ));
        }
    }
    rules
}
